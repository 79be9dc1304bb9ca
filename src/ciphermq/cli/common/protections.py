"""Lists which optional security features are on, for ``config check`` and ``identity show``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ciphermq._common.hints import shell_words
from ciphermq.cli.common.output import printable
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import RevocationListStale

if TYPE_CHECKING:
    from cryptography import x509

    from ciphermq.server.certificates.tls_state import TlsState
    from ciphermq.server.settings import ServerSettings

_SHORT_CERTIFICATE_DAYS: Final = 90
_SHORT_CRL_DAYS: Final = 14


class Protection(NamedTuple):
    """An optional security feature, and whether it is on."""

    name: str
    on: bool
    description: str
    remedy: str
    """The command or setting that switches the protection on."""


def of_broker(settings: ServerSettings, tls: TlsState) -> list[Protection]:
    """Return the protections that depend on a broker's settings and certificate."""
    access = settings.access
    return [
        *_of_certificate(tls.certificate, tls.verifier.revocation_lists, "--server"),
        Protection(
            "access_rules", not access.allow_all, "access rules apply", "access.allow_all = false"
        ),
        Protection(
            "foreign_dead_letters_refused",
            access.foreign_dead_letters == "refuse" and not access.allow_all,
            "dead letters stay out of other clients' queues",
            'access.foreign_dead_letters = "refuse"',
        ),
        Protection("audit_trail", settings.audit.enabled, "audit trail", "audit.enabled = true"),
        _signed_only(on=not settings.one_x.enabled),
    ]


def of_identity(path: Path, described: Mapping[str, Any]) -> list[Protection]:
    """Return an identity's protections, without opening its private keys.

    The list is empty while the identity has no certificate.
    """
    from ciphermq.identity import files
    from ciphermq.identity.directory import IdentityDirectory
    from ciphermq.protocol.suites import Suite

    if described["serial"] is None:
        return []
    settings, directory = files.IdentitySettings.read(path), IdentityDirectory(path)
    authorities = [names.load(der) for der in files.read_ca_certificates(path)]
    try:
        crls = [RevocationList(der, authorities) for der in directory.crls()]
    except RevocationListStale:
        crls = []  # count a bad CRL as missing; `identity show` prints a warning about it
    on_token = settings.custody == files.PKCS11
    return [
        *_of_certificate(directory.certificate(), crls, settings.name),
        Protection(
            "key_rotation",
            settings.rotation is not None,
            "sealing keys rotate and are deleted",
            "not possible on a token"
            if on_token
            else f"ciphermq keys schedule -i {shell_words(settings.name)}",
        ),
        Protection(
            "protected_keys",
            described["encrypted"] or (on_token and settings.signs_on_token),
            "private keys are encrypted or on a token",
            "make the identity with a passphrase",
        ),
        Protection(
            "post_quantum",
            settings.suite == Suite.MLKEM768_X25519.name,
            "new sealing keys resist a quantum computer",
            f"make the identity with --suite {Suite.MLKEM768_X25519.name}",
        ),
        Protection(
            "numbering",
            settings.numbering,
            "receivers notice gaps in its messages",
            "numbering = true in identity.toml",
        ),
        Protection(
            "crl_number_in_batches",
            any(map(settings.sends_number_of, crls)),
            "receivers notice a hidden CRL",
            "crl_number_in_batches = true in identity.toml",
        ),
        _signed_only(on=settings.one_x is None or not settings.one_x.enabled),
    ]


def as_json(protections: Sequence[Protection]) -> dict[str, Any]:
    """Return the field that `--json` adds, which says whether each protection is on."""
    return {"protections": {each.name: each.on for each in protections}}


def print_list(protections: Sequence[Protection]) -> None:
    """Print a line for each protection, with the remedy for those that are off."""
    if protections:
        print("\nProtections:")
    for each in protections:
        line = f"on   {each.description}" if each.on else f"off  {each.description} ({each.remedy})"
        print(f"  {printable(line)}")


def _of_certificate(
    certificate: x509.Certificate, crls: Sequence[RevocationList], holder: str
) -> list[Protection]:
    return [
        Protection(
            "revocation", bool(crls), "revoked certificates are refused", "install the CA's CRL"
        ),
        Protection(
            "short_crl",
            bool(crls)
            and all(
                _days(crl.this_update_ms, crl.next_update_ms) <= _SHORT_CRL_DAYS for crl in crls
            ),
            f"the CRL lasts at most {_SHORT_CRL_DAYS} days",
            "ciphermq ca enrol --crl-days 7",
        ),
        Protection(
            "short_certificate",
            _days(*dates.validity_ms(certificate)) <= _SHORT_CERTIFICATE_DAYS,
            f"the certificate lasts at most {_SHORT_CERTIFICATE_DAYS} days",
            f"ciphermq ca enrol {shell_words(holder)} --days 30, then renew the certificate",
        ),
        # Only the CA knows whether this particular certificate is set to renew automatically. The
        # CRL shows only whether the CA renews any certificates.
        Protection(
            "self_renewal",
            any(crl.grace_days is not None for crl in crls),
            "the CA renews enrolled certificates",
            f"ciphermq ca enrol {shell_words(holder)}",
        ),
    ]


def _signed_only(*, on: bool) -> Protection:
    return Protection("signed_only", on, "unsigned messages are refused", "one_x.enabled = false")


def _days(begin_ms: int, end_ms: int) -> int:
    return round((end_ms - begin_ms) / dates.DAY_MS)
