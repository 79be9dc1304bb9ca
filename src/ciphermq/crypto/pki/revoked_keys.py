"""Which keys a CA has revoked.

A CRL lists certificates, but a thief has a key, and can use any certificate for it. Certificates
are public, so a second one for a stolen key undoes the revocation of the first.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ciphermq._common import disk
from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.issued import Issued, IssuedCertificates, issued_as
from ciphermq.errors import AuthorityError

_UNRECORDED: Final = "revoked"
"""The directory of revoked certificates that ``issued/`` lacks, as after a restore. In ``issued/``,
each would count as the newest of its name."""


class KeyRevocation(NamedTuple):
    """The revoked certificate that stands for the revocation of its key."""

    serial: int
    reason: x509.ReasonFlags


class RevokedKeys:
    """The keys of the certificates in `entries`, the CRL of the CA in the directory `authority`."""

    def __init__(
        self,
        authority: Path,
        issued: IssuedCertificates,
        entries: Iterable[x509.RevokedCertificate],
    ) -> None:
        self._issued = issued
        self._reasons = {entry.serial_number: reason_in(entry) for entry in entries}
        self._by_key: dict[bytes, list[Issued]] = {}
        for each in [*issued.with_serials(self._reasons), *_read_unrecorded(authority)]:
            if each.certificate.serial_number in self._reasons:
                self._by_key.setdefault(key_bytes(each.certificate.public_key()), []).append(each)

    def find(self, client: str | None, key: CertificatePublicKeyTypes) -> KeyRevocation | None:
        """Why `key` is revoked for `client`, or with None for servers; None if it is not.

        A compromised key is revoked for everybody. So is one whose last certificate was revoked
        without a reason, since that is the default. Other reasons concern only the former holder,
        and ``superseded`` only the certificate.
        """
        flags = x509.ReasonFlags
        for each in reversed(self._by_key.get(key_bytes(key), [])):
            serial, holder = each.certificate.serial_number, each.name if each.is_client else None
            reason = self._reasons[serial]
            counts = reason is not flags.superseded and (
                reason is flags.unspecified or holder == client
            )
            if reason is flags.key_compromise or (counts and self._is_last_revoked(holder, key)):
                return KeyRevocation(serial, reason)
        return None

    def _is_last_revoked(self, holder: str | None, key: CertificatePublicKeyTypes) -> bool:
        certificates = (each.certificate for each in reversed(self._issued.of(holder)))
        last = next((each for each in certificates if each.public_key() == key), None)
        return last is None or last.serial_number in self._reasons


def key_bytes(key: CertificatePublicKeyTypes) -> bytes:
    """A public key in a form that can be hashed."""
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def reason_in(entry: x509.RevokedCertificate) -> x509.ReasonFlags:
    """The reason in an entry of a CRL."""
    try:
        return entry.extensions.get_extension_for_class(x509.CRLReason).value.reason
    except (x509.ExtensionNotFound, *names.UNREADABLE):
        return x509.ReasonFlags.unspecified


def store_unrecorded(authority: Path, certificate: x509.Certificate) -> None:
    """Store a certificate that ``issued/`` lacks before it is revoked, so that its key is known."""
    path = authority / _UNRECORDED / f"{certificate.serial_number:x}.crt"
    with disk.writing(path):
        disk.make_private_directory(path.parent)
        text = certificate.public_bytes(Encoding.PEM)
        disk.write_file(path, text, mode=disk.PUBLIC, replace=True)


def _read_unrecorded(authority: Path) -> Iterable[Issued]:
    for path in sorted(authority.glob(f"{_UNRECORDED}/*.crt")):
        try:
            yield issued_as(x509.load_pem_x509_certificate(path.read_bytes()))
        except (OSError, *names.UNREADABLE) as error:
            raise AuthorityError(f"{path} can't be read: {error}") from error
