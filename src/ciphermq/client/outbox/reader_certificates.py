"""Remembers the certificate of each receiver (reader) that a relay has last encrypted for.

Only readers that share messages with other readers are remembered. A CRL lists serial numbers, not
names, and a revoked reader can't register its key record again at a broker that has lost it. In
that case, only the stored certificate tells the module `revoked_readers` which reader the CRL has
revoked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from cryptography import x509

from ciphermq.client.outbox import marks
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.revoked_keys import reason_in
from ciphermq.database.operations import Operation, Sql

# ruff: noqa: S608 - only constants are put into statements

_HAS_PREFIX: Final = "substr(source, 1, length($1::text)) = $1::text"


class ReaderCertificate(NamedTuple):
    """The certificate with which a receiver has signed its key record."""

    serial: int
    key: bytes
    """The key record's version and the hash of the certificate's key, packed as in
    `revoked_readers.RevokedKey`.
    """

    def is_revoked(self, crls: Iterable[RevocationList]) -> bool:
        """Return whether a CRL revokes the certificate.

        The reason "superseded" doesn't count, because it means that the receiver has a newer
        certificate.
        """
        entries = (
            x509.load_der_x509_crl(each.der).get_revoked_certificate_by_serial_number(self.serial)
            for crl in crls
            if self.serial in crl.serials
            for each in (crl, *crl.set_aside)
        )
        return any(
            entry is not None and reason_in(entry) is not x509.ReasonFlags.superseded
            for entry in entries
        )


def read() -> Operation[dict[str, ReaderCertificate]]:
    """Return the stored certificate of each receiver, by name."""
    rows = yield Sql(f"SELECT source FROM ciphermq_outbox_source WHERE {_HAS_PREFIX}", marks.READER)
    found = {}
    for (name,) in rows:
        with suppress(ValueError):  # a damaged row must not stop the relay
            reader, serial, key = name.removeprefix(marks.READER).split(" ")
            found[reader] = ReaderCertificate(int(serial, 16), bytes.fromhex(key))
    return found


def store(certificates: Mapping[str, ReaderCertificate]) -> Operation[None]:
    """Replace the stored certificates of these receivers."""
    for reader, (serial, key) in certificates.items():
        prefix = f"{marks.READER}{reader} "
        yield Sql(f"DELETE FROM ciphermq_outbox_source WHERE {_HAS_PREFIX}", prefix)
        yield from marks.store(f"{prefix}{serial:x} {key.hex()}", 0)
