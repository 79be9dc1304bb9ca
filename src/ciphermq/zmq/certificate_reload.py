"""Loads a renewed certificate into a TLS context that is in use, and warns before it expires.

OpenSSL loads the certificate first and its key afterwards. If the key then turns out to be
unusable, the context is left with neither the old pair nor the new one. A mismatch is normal while
an operator copies the two files, so each new pair is first tried on a scratch context.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq._common import clock, limits, textfile
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.crypto.pki import dates, names, pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CertificateError, CipherMQError
from ciphermq.transport import revoked_peers, tls

Role = Literal["client", "server"]

_USAGES: Final = {
    "client": ExtendedKeyUsageOID.CLIENT_AUTH,
    "server": ExtendedKeyUsageOID.SERVER_AUTH,
}
_NEEDS_NEW_CONTEXT: Final = "restart the program, or give its socket a new context with `renew`"

_log = get_logger("zmq")


class ContextCertificate:
    """The certificate that a context presents, and the files in which its successor will appear."""

    def __init__(self, files: tls.OwnFiles, authority: Path, role: Role) -> None:
        """Note the certificate in `files`, which the caller is about to load into a context.

        The files are read first, so that a renewal between the two readings is not missed.
        `authority` is the file with the CAs that the context trusts.
        """
        self._files = files
        self._role = role
        self._authorities = _certificates_if_readable(authority)
        self._path = files.certificate()
        self._chain = _certificates_if_readable(self._path)
        """The chain in use, leaf first. It is empty if only OpenSSL can parse the file."""
        self._outage = OutageLog(_log, None)
        self._last_warning: str | None = None
        self._next_warning = 0.0

    def reload(self, context: ssl.SSLContext, crls: Sequence[RevocationList]) -> None:
        """Load the certificate and its key into `context`, if the certificate has been replaced.

        An unusable pair is logged, and tried again at the next call.
        """
        if not self._chain:
            return
        try:
            path = self._files.certificate()
            if (chain := _certificates(path)) != self._chain:
                self._check(path, chain, crls)
                self._files.load(ssl.SSLContext(context.protocol), path)
                self._files.load(context, path)
                self._path = path
                self._chain = chain
                _log.info(f"new sessions use the new certificate in {path}")
        except (OSError, CipherMQError, *names.UNREADABLE) as error:
            self._outage.warning(
                f"the certificate was not reloaded, and the old one stays in use: {error}"
            )
        else:
            self._outage.end()

    def _check(
        self, path: Path, chain: Sequence[x509.Certificate], crls: Sequence[RevocationList]
    ) -> None:
        """Raise `CertificateError` if OpenSSL would load `chain`, but sessions would then fail."""
        new, old = chain[0], self._chain[0]
        begin_ms, end_ms = dates.validity_ms(new)
        now_ms = clock.now_ms()
        if now_ms < begin_ms:
            fault = f"is not valid before {dates.to_text(begin_ms)}"
        elif now_ms > end_ms:
            fault = f"expired on {dates.to_text(end_ms)}"
        elif revoked_peers.is_revoked(new.public_bytes(Encoding.DER), crls):
            fault = "is revoked"
        elif not self._suits_role(new):
            fault = f"is not for a {self._role} (its extended key usage)"
        elif self._role == "client" and _client_id(new) != _client_id(old):
            fault = f"is another client's: {_NEEDS_NEW_CONTEXT}"
        elif self._is_trusted(self._chain) and not self._is_trusted(chain):
            # A context reads its CAs only once, and the peers' contexts probably have the same CAs.
            fault = f"is of a CA that this context doesn't trust: {_NEEDS_NEW_CONTEXT}"
        elif new.public_key_algorithm_oid != old.public_key_algorithm_oid:
            # OpenSSL keeps one certificate for each type of key, and could go on using the old one.
            fault = f"has another type of key: {_NEEDS_NEW_CONTEXT}"
        else:
            return
        raise CertificateError(f"the certificate in {path} {fault}")

    def _is_trusted(self, chain: Sequence[x509.Certificate]) -> bool:
        return any(names.issued_by(each, ca) for each in chain for ca in self._authorities)

    def _suits_role(self, certificate: x509.Certificate) -> bool:
        try:
            usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        except x509.ExtensionNotFound:
            return True
        return _USAGES[self._role] in usages

    def warn_of_role(self) -> None:
        """Warn if a client has a server's certificate, or a server has a client's."""
        with suppress(*names.UNREADABLE):
            if self._chain and not self._suits_role(self._chain[0]):
                _log.warning(
                    f"the certificate in {self._path} is not for a {self._role} (its extended key "
                    "usage), so the other side will refuse it"
                )

    def warn_of_expiry(self, *, is_logged: bool = False) -> None:
        """Warn once a day if the certificate in use expires soon, and at once when it has expired.

        With `is_logged`, the caller has just logged such a warning, so this call only notes it.
        """
        if not self._chain:
            return
        what = f"the certificate in {self._path}"
        warning = dates.certificate_warning(self._chain[0], what, clock.now_ms())
        now = time.monotonic()
        if warning is not None and (warning != self._last_warning or now >= self._next_warning):
            self._last_warning = warning
            self._next_warning = now + limits.DAY
            if not is_logged:
                _log.warning(f"{warning}: renew it. The new file is loaded without a restart")


def _certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a PEM file. Raises `OSError` or a `CipherMQError`."""
    try:
        found = [names.load(der) for der in pem.blocks("CERTIFICATE", textfile.read_pem(path))]
    except CipherMQError as error:
        raise CertificateError(f"{path} can't be used: {error}") from error
    if not found:
        raise CertificateError(f"{path} has no complete certificate in PEM format")
    return found


def _certificates_if_readable(path: Path) -> list[x509.Certificate]:
    # If the file is really unusable, the code that makes the context reports that.
    try:
        return _certificates(path)
    except OSError, CipherMQError:
        return []


def _client_id(certificate: x509.Certificate) -> str | None:
    """Return the client's id, or None for a certificate that only other programs accept."""
    try:
        return names.client_id_of(certificate, usage_required=False)
    except CipherMQError:
        return None
