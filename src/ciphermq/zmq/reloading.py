"""TLS contexts that load newer CRLs and a renewed certificate automatically.

A service over ZeroMQ may wait for requests for weeks. If its CRL or its certificate expires
meanwhile, no client can connect, so the reload can't depend on requests. Instead, the context
checks its files every few seconds while a socket uses it, and when a session begins.
"""

from __future__ import annotations

import ssl
import threading
import time
from typing import Any

from ciphermq._common import limits
from ciphermq._common.process.process_mark import PerProcess
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.transport import revoked_peers
from ciphermq.zmq.certificate_reload import ContextCertificate
from ciphermq.zmq.crl_reload import CrlFiles


class ReloadingContext(ssl.SSLContext):
    """A context whose files may be replaced while it is in use. See `follow_files`."""

    _own: ContextCertificate | None
    _crl_files: CrlFiles | None
    _next_check: float
    _lock: PerProcess[threading.RLock]
    """The lock of each process. A forked child may have inherited its parent's lock while another
    thread was holding it.
    """

    def follow(self, own: ContextCertificate | None, crl_files: CrlFiles | None) -> None:
        """Start watching the files, which this context has already loaded."""
        self._own = own
        self._crl_files = crl_files
        self._lock = PerProcess(threading.RLock)
        self.look()
        if crl_files is not None:
            revoked_peers.refuse_revoked(self, ReloadingContext.crls)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """See `ssl.SSLContext.wrap_bio`. It starts a session, so check for new files first."""
        self.look_if_due()
        # A new session copies the context's certificate and key. Sockets on several threads may
        # share a context, and OpenSSL doesn't protect that copy against a simultaneous reload.
        with self._lock.get():
            return super().wrap_bio(*arguments, **options)

    def look_if_due(self) -> None:
        """Check the files if the polling interval has passed."""
        if time.monotonic() >= self._next_check:
            self.look()

    def look(self) -> None:
        """Load any new CRLs and a new certificate, and warn of those that expire soon."""
        with self._lock.get():
            self._next_check = time.monotonic() + limits.TRUST_POLL
            if self._crl_files is not None:
                self._crl_files.reload(self)
            if self._own is not None:
                self._own.reload(self, self.crls())
                self._own.warn_of_expiry()

    def crls(self) -> tuple[RevocationList, ...]:
        """Return the CRLs in use."""
        return () if self._crl_files is None else self._crl_files.crls


def follow_files(
    context: ssl.SSLContext, own: ContextCertificate | None, crl_files: CrlFiles | None
) -> None:
    """Make `context`, which has already read its files, load their successors."""
    context.__class__ = ReloadingContext
    assert isinstance(context, ReloadingContext)  # noqa: S101 - for the type checker
    context.follow(own, crl_files)


def current_crls(context: ssl.SSLContext) -> tuple[RevocationList, ...]:
    """Let `context` check its files if that is due, and return its CRLs.

    A context that the application has made itself has none. A socket calls this several times a
    second.
    """
    if not isinstance(context, ReloadingContext):
        return ()
    context.look_if_due()
    return context.crls()
