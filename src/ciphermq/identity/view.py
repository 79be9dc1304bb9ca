"""Describes an identity without opening its private keys."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.verify import key_sha256
from ciphermq.identity import files, sealing_keys, variable
from ciphermq.identity.directory import IdentityDirectory
from ciphermq.identity.files import IdentitySettings
from ciphermq.protocol import keyrecord
from ciphermq.protocol.keyrecord import KeyRecord


def describe(path: Path, now_ms: int, renewed: x509.Certificate | None = None) -> dict[str, Any]:
    """Describe the identity in the directory `path` as plain values, with RFC 3339 times.

    `renewed` is a later certificate for the same key, which the identity fetches when it connects.
    It is described in place of the directory's certificate.

    Raises `IdentityNotFound` if there is no identity. Other problems are reported in the result's
    `status` and `warnings`.
    """
    settings = IdentitySettings.read(path)
    directory = IdentityDirectory(path)
    directory.check_state()
    sealing = directory.state / files.SEALING, directory.mounted_files(files.SEALING)
    moved = directory.moved_keys_warning() if settings.rotation is not None else None
    key_ids = []
    if moved is None:
        state = sealing_keys.read_state(*sealing)
        key_ids = [state.current, *sorted(state.ends_ms.keys() - {state.current})]
    record = sealing_keys.read_record(*sealing)
    claims = keyrecord.parse(record).record if record is not None else None
    about: dict[str, Any] = {
        "name": settings.name,
        "directory": str(path),
        "state_directory": str(directory.state) if directory.mounted else None,
        "status": "ok",
        "url": settings.url,
        "server_name": settings.server_name or None,
        "suite": settings.suite,
        "encrypted": exists(path / files.WRAPPED) or exists(path / files.HSM_WRAPPED),
        "token": _token(settings, path),
        "serial": None,
        "not_before": None,
        "not_after": None,
        "certificate_key_sha256": None,
        "sealing_keys": key_ids,
        "key_record_version": claims.version if claims else None,
        "key_record_not_after": spell(dates.from_ms(claims.not_after_ms)) if claims else None,
        "warnings": [],
    }
    if not exists(path / files.CERTIFICATE) and exists(path / files.REQUEST):
        about["status"] = "waits for its certificate"
        return about
    certificate = renewed or directory.certificate()
    has_expired = dates.to_ms(certificate.not_valid_after_utc) <= now_ms
    # A variable's own certificate is usually an expired one, until a client has connected.
    must_fetch = has_expired and variable.is_unpacked(path)
    key = certificate.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        about["certificate_key_sha256"] = key_sha256(key).hex()
    about["serial"] = names.format_serial(certificate.serial_number)
    about["not_before"] = spell(certificate.not_valid_before_utc)
    about["not_after"] = spell(certificate.not_valid_after_utc)
    about["warnings"] = directory.warnings(
        now_ms,
        needs_crl=not settings.dedicated_issuer,
        connecting=must_fetch or renewed is not None,
    )
    title = f"the certificate of {settings.name!r}"
    if renewed is not None and (warning := dates.certificate_warning(renewed, title, now_ms)):
        about["warnings"].append(f"{warning}: check that a client runs, and the renewal timer too")
    if (
        claims is not None
        and (ending := _record_warning(claims, settings.name, now_ms)) is not None
    ):
        about["warnings"].append(ending)
    if about["warnings"]:
        about["status"] = "see warnings"
    if has_expired:
        about["status"] = "must fetch its certificate" if must_fetch else "expired"
    if moved is not None:
        # The keys were moved to a separate state directory, and renewed certificates and CRLs are
        # stored there too. So the ones in this directory may be outdated, and we drop the warnings
        # about their dates.
        about["status"], about["warnings"] = "no sealing keys", [moved]
    if (found := directory.revocation()) is not None:
        about["status"] = "revoked"
        about["warnings"].insert(0, f"{found}: {files.ANOTHER_KEY.format(settings.name)}")
    return about


def _record_warning(record: KeyRecord, name: str, now_ms: int) -> str | None:
    """Return a warning if the key record of `name` expires soon or has expired, or else None.

    Nobody can seal to a client whose record has expired. A client that receives messages renews its
    record by itself.
    """
    notice_ms = dates.crl_notice_ms(record.not_before_ms, record.not_after_ms)
    warning = dates.ending(f"the key record of {name!r}", record.not_after_ms, notice_ms, now_ms)
    return warning and (
        f"{warning}: no client can send to it then. Receive with it, or run `ciphermq keys renew "
        f"--identity {shell_words(name)}`"
    )


def _token(settings: IdentitySettings, path: Path) -> dict[str, Any] | None:
    """Describe the identity's hardware token, and which of the identity's keys it holds."""
    token = settings.token
    if token is None:
        return None
    keeps = {
        "sealing": settings.custody == files.PKCS11,
        "signing": token.signing_id is not None,
        "files": exists(path / files.HSM_WRAPPED),
    }
    return {
        "module": token.module,
        "label": token.label or None,
        "serial": token.serial or None,
        "keeps": [what for what, kept in keeps.items() if kept],
    }


def spell(when: datetime) -> str:
    """Format a UTC time as RFC 3339."""
    return when.isoformat().replace("+00:00", "Z")
