"""Revokes the certificates that a user names, and lists the status of all issued certificates.

There are three ways to name a certificate: by its client, which means all certificates of that
client; by its serial number, as ``ciphermq ca list`` and ``openssl x509`` print it; or by a file
that contains it. Naming a file is meant for a CA that was imported with `Authority.adopt`. Such a
CA has no record of the certificates that it issued before the import.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from ciphermq._common import textfile
from ciphermq._common.presence import exists
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.authority import Authority, CaDirectory
from ciphermq.crypto.pki.enrolment import ENROLMENT
from ciphermq.crypto.pki.issued import Issued, issued_as
from ciphermq.crypto.pki.revoked_keys import key_bytes, reason_in, store_unrecorded
from ciphermq.errors import AuthorityError, CertificateError, UsageError

REASONS: Final[Mapping[str, x509.ReasonFlags]] = {
    flag.value: flag
    for flag in (
        x509.ReasonFlags.unspecified,
        x509.ReasonFlags.key_compromise,
        x509.ReasonFlags.affiliation_changed,
        x509.ReasonFlags.superseded,
        x509.ReasonFlags.cessation_of_operation,
        x509.ReasonFlags.privilege_withdrawn,
    )
}
"""The reasons for a revocation, by their names in RFC 5280, section 5.3.1.

The reasons that concern CAs are left out. So is certificateHold, which is a temporary revocation,
because CipherMQ's revocations are permanent.
"""

_SERIAL: Final = re.compile(r"(0x)?[0-9a-f]{1,40}")


class RevocationTarget(NamedTuple):
    """A certificate to revoke."""

    serial: int
    issued: Issued | None
    """The issued certificate, or None if only its serial number is known."""


class CertificateStatus(NamedTuple):
    """A certificate of this CA, and whether it is revoked."""

    serial: int
    issued: Issued | None
    """The issued certificate, or None if it is on the CRL but the CA has no record of it."""
    revoked_ms: int | None
    reason: str | None
    """The reason of the revocation, if there is one."""

    def state(self, now_ms: int) -> str:
        """Return ``revoked``, ``expired`` or ``valid``."""
        if self.revoked_ms is not None:
            return "revoked"
        return "expired" if self.issued and self.issued.not_after_ms <= now_ms else "valid"


def reason_named(name: str) -> x509.ReasonFlags:
    """Return the revocation reason called `name`, ignoring case.

    Raises `UsageError`, which lists the valid names, if `name` is unknown.
    """
    for known, flag in REASONS.items():
        if known.lower() == name.lower():
            return flag
    raise UsageError(f"--reason {name!r}: it must be one of {', '.join(REASONS)}")


def standing(authority: CaDirectory) -> list[CertificateStatus]:
    """Return the status of every certificate that the CA has a record of, oldest first.

    The CRL may also revoke serial numbers that the CA has no record of. Those are added at the end
    of the list.
    """
    revoked = {entry.serial_number: entry for entry in authority.revocations()}
    found = []
    for item in authority.issued():
        serial = item.certificate.serial_number
        found.append(_status(serial, item, revoked.pop(serial, None)))
    return found + [_status(serial, None, entry) for serial, entry in revoked.items()]


def find(
    authority: CaDirectory, words: Iterable[str], *, unknown: bool = False
) -> list[RevocationTarget]:
    """Find the certificates that `words` name, without duplicates.

    Each word is a client name, a serial number or a file. `unknown` allows serial numbers that the
    CA has no record of. Raises `AuthorityError` for a word that matches nothing, and
    `CertificateError` for a certificate of another CA.
    """
    issued = authority.issued()
    found: dict[int, RevocationTarget] = {}
    for word in words:
        for target in _targets_named(authority, issued, word, unknown):
            found.setdefault(target.serial, target)
    return list(found.values())


def revoke(
    authority: Authority, targets: list[RevocationTarget], reason: x509.ReasonFlags, now_ms: int
) -> list[RevocationTarget]:
    """Revoke `targets`, and the other certificates that a thief of their keys could use.

    Return all of these certificates. No CRL is issued if the last CRL already revokes them.
    """
    recorded = authority.issued_serials()
    for target in targets:
        if target.issued is not None and target.serial not in recorded:
            store_unrecorded(authority.path, target.issued.certificate)
    is_theft = reason is x509.ReasonFlags.key_compromise
    # If the CA renews certificates automatically, the certificate that the operator names may have
    # been renewed since. Its renewals have the same key, so revoke the holder's other
    # certificates for that key too, unless the reason is "superseded". With certificates of 30
    # days, the CRL thus gains 24 entries for each year that the client has existed.
    renews = reason is not x509.ReasonFlags.superseded and exists(authority.path / ENROLMENT)
    # A scheduled ``ca renew`` can renew one of these certificates at any time until the new CRL is
    # written. So after writing the CRL, look again for certificates to revoke.
    while True:
        if is_theft or renews:
            targets = _with_same_keys(authority, targets, any_name=is_theft)
        else:
            # After a planned change of key, old copies of the identity still have the old key's
            # earlier certificates. So a replaced key loses all its certificates, for any reason.
            replaced = [each for each in targets if _has_replaced_key(authority, each)]
            others = _with_same_keys(authority, replaced, any_name=False)
            targets = list({each.serial: each for each in (*targets, *others)}.values())
        entries = authority.revocations()
        done = {one.serial_number for one in entries if not is_theft or reason_in(one) is reason}
        if not (serials := [each.serial for each in targets if each.serial not in done]):
            return targets
        authority.issue_crl(now_ms=now_ms, revoke=serials, reason=reason)


def _has_replaced_key(authority: CaDirectory, target: RevocationTarget) -> bool:
    """Return whether the CA has since certified another key for the target's client."""
    own = target.issued
    if own is None or not own.is_client:
        return False
    kind = [one for one in authority.issued_to(own.name) if one.only_connects == own.only_connects]
    return bool(kind) and kind[-1].certificate.public_key() != own.certificate.public_key()


def _with_same_keys(
    authority: CaDirectory, targets: list[RevocationTarget], *, any_name: bool
) -> list[RevocationTarget]:
    def holder(item: Issued) -> tuple[str, bytes]:
        return "" if any_name else item.name, key_bytes(item.certificate.public_key())

    holders = {holder(each.issued) for each in targets if each.issued}
    found = {each.serial: each for each in targets}
    for item in authority.issued():
        if holder(item) in holders:
            serial = item.certificate.serial_number
            found.setdefault(serial, RevocationTarget(serial, item))
    return list(found.values())


def _targets_named(
    authority: CaDirectory, issued: list[Issued], word: str, unknown: bool
) -> list[RevocationTarget]:
    # Try client names first, because a name may look like a serial number or a file.
    named = [item for item in issued if item.is_client and item.name == word]
    if named:
        return [RevocationTarget(item.certificate.serial_number, item) for item in named]
    by_serial = {item.certificate.serial_number: item for item in issued}
    # `presence.is_file` would raise an error for a word that is too long to be a file name.
    if os.path.isfile(word):  # noqa: PTH113
        certificate = _read(authority, Path(word))
        item = by_serial.get(certificate.serial_number) or issued_as(certificate)
        return [RevocationTarget(certificate.serial_number, item)]
    spelt = word.lower().replace(":", "")
    if _SERIAL.fullmatch(spelt):
        serial = int(spelt, 16)
        # Refuse an unknown serial number by default, so that a typing mistake does not look like a
        # successful revocation.
        if serial in by_serial or unknown:
            return [RevocationTarget(serial, by_serial.get(serial))]
    raise AuthorityError(
        f"{word!r} is no client that this CA certified, no serial number of a certificate "
        "it issued, and no certificate file: look with `ciphermq ca list`. An adopted CA "
        "does not know what it certified before: give it the file, or a serial with --unknown"
    )


def _read(authority: CaDirectory, path: Path) -> x509.Certificate:
    try:
        data = textfile.read_pem(path)
        if b"-----BEGIN" in data:
            certificate = x509.load_pem_x509_certificate(data)
        else:
            certificate = x509.load_der_x509_certificate(data)
        certificate.verify_directly_issued_by(authority.certificate)
    except (InvalidSignature, TypeError) as error:
        raise CertificateError(f"{path} was not issued by the CA in {authority.path}") from error
    except (OSError, *names.UNREADABLE) as error:
        raise CertificateError(
            f"{path} holds no certificate of the CA in {authority.path}: {error}"
        ) from error
    if certificate == authority.certificate:
        raise CertificateError(
            f"{path} is the CA's own certificate, which its CRL can't revoke. Remove it "
            "from each ca.crt instead"
        )
    return certificate


def _status(
    serial: int, issued: Issued | None, entry: x509.RevokedCertificate | None
) -> CertificateStatus:
    if entry is None:
        return CertificateStatus(serial, issued, None, None)
    return CertificateStatus(
        serial, issued, dates.to_ms(entry.revocation_date_utc), reason_of(entry)
    )


def reason_of(entry: x509.RevokedCertificate) -> str | None:
    """Return the name of a CRL entry's reason, as in `REASONS`, or None if it gives no reason."""
    reason = reason_in(entry)
    return None if reason is x509.ReasonFlags.unspecified else reason.value
