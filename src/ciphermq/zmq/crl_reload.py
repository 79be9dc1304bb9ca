"""TLS contexts that load newer CRLs automatically.

A service over ZeroMQ may wait for requests for weeks. If its CRL expires meanwhile, no client
can connect, so no request would make it read the next CRL. So the context checks the file every
few seconds while a service uses it, and when a session begins. It ignores older CRLs, and those
not signed by one of its CAs.
"""

from __future__ import annotations

import ssl
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from cryptography import x509

from ciphermq._common import clock, limits
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki import crl_file, names, pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import CipherMQError, RevocationListStale

_REVOKED: Final = 23
"""OpenSSL's X509_V_ERR_CERT_REVOKED."""

_log = get_logger("zmq")


class _CheckedSession(ssl.SSLObject):
    """Also refuses a peer on a CRL that is dated in the future, which OpenSSL passes over."""

    def do_handshake(self) -> None:
        super().do_handshake()
        context, peer = self.context, self.getpeercert(True)
        if peer and isinstance(context, CrlReloadingContext) and context.is_revoked(peer):
            error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, "certificate revoked")
            error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
            error.verify_code, error.verify_message = _REVOKED, "certificate revoked"
            raise error


class CrlReloadingContext(ssl.SSLContext):
    """A context whose CRLs are in a file that may be replaced. See `follow_crls`."""

    sslobject_class = _CheckedSession

    _path: Path
    _postdated_path: Path | None
    _postdated: list[RevocationList]
    _postdated_seen: tuple[int, int, int]
    _authorities: Sequence[x509.Certificate]
    _crls: dict[x509.Certificate, RevocationList]
    _seen: tuple[int, int, int]
    _next_look: float
    _next_warning: float

    def follow(self, path: Path, authority: Path, postdated: Path | None = None) -> None:
        """Load newer CRLs from `path`, of the CAs in `authority`. The caller has read both
        files already, and logged warnings."""
        self._path = path
        self._authorities = x509.load_pem_x509_certificates(authority.read_bytes())
        self._crls = {}
        self._postdated_path, self._postdated = postdated, []
        self._seen = self._postdated_seen = (0, 0, 0)
        self._next_warning = time.monotonic() + limits.DAY
        self.look()

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """See `ssl.SSLContext.wrap_bio`. A session begins, so this checks the CRLs first."""
        self.look_if_due()
        return super().wrap_bio(*arguments, **options)

    def look_if_due(self) -> None:
        """`look`, unless that was a moment ago. Sockets call this all the time: see
        `ClientNames`."""
        if time.monotonic() >= self._next_look:
            self.look()

    def look(self) -> None:
        """Load new CRLs from the file; once a day, warn of those that expire soon."""
        now = time.monotonic()
        self._next_look = now + limits.TRUST_POLL
        try:
            before, self._seen = self._seen, _stamp(self._path)
            if self._seen != before:
                self._take(self._path.read_bytes())
        except (OSError, CipherMQError) as error:
            _log.warning(f"{self._path} was not loaded, and the old CRL stays in use: {error}")
        self._read_postdated()
        if now >= self._next_warning:
            self._next_warning = now + limits.DAY
            self._warn()

    def is_revoked(self, peer: bytes) -> bool:
        """Whether a CRL that is dated in the future, or was when it came, lists this peer."""
        crls = [crl for crl in self._crls.values() if crl.is_postdated(clock.now_ms())]
        if not (crls := crls + self._postdated):
            return False
        try:
            certificate = names.load(peer)
        except CipherMQError:
            return True
        return any(
            certificate.serial_number in crl.serials and names.issued_by(certificate, crl.issuer)
            for crl in crls
        )

    def _read_postdated(self) -> None:
        path = self._postdated_path
        try:
            if path is not None and path.exists() and (now := _stamp(path)) != self._postdated_seen:
                self._postdated_seen = now
                self._postdated += crl_file.read(path, self._authorities)
        except (OSError, CipherMQError) as error:
            _log.warning(f"{path} was not loaded: {error}")

    def _take(self, text: bytes) -> None:
        fresh = []
        for der in pem.blocks("X509 CRL", text):
            try:
                new = RevocationList(der, self._authorities)
            except RevocationListStale as error:
                _log.warning(f"a CRL in {self._path} will not be replaced automatically: {error}")
                continue
            old = self._crls.get(new.issuer)
            if old is None or new.number > old.number:
                self._crls[new.issuer] = new
                fresh.append(pem.block("X509 CRL", der))
        if fresh:
            # Not the file itself: OpenSSL would trust a certificate in it. OpenSSL uses the newer
            # of two valid CRLs, so the old one may stay loaded.
            with tempfile.NamedTemporaryFile() as copy:
                copy.write(b"".join(fresh))
                copy.flush()
                self.load_verify_locations(cafile=copy.name)

    def _warn(self) -> None:
        now_ms = clock.now_ms()
        for crl in self._crls.values():
            if (said := crl.warning(now_ms)) is not None:
                _log.warning(f"{said}. With an expired CRL no client can connect")


def _stamp(path: Path) -> tuple[int, int, int]:
    found = path.stat()
    return found.st_mtime_ns, found.st_ino, found.st_size


def follow_crls(
    context: ssl.SSLContext, path: Path, authority: Path, postdated: Path | None = None
) -> None:
    """Have `context`, which has read the CRLs in `path`, load newer ones from there.

    `postdated`: a file that may appear, with CRLs of which only the revocations count.
    """
    context.__class__ = CrlReloadingContext
    assert isinstance(context, CrlReloadingContext)  # noqa: S101 - for the type checker
    context.follow(path, authority, postdated)
