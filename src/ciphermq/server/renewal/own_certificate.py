"""Renews the server's own certificate, with the same kind of request that clients use.

The requests go through the catalog, so the CA needs to reach only one of the servers that share the
catalog.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common import disk
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.keystore.signatures import FileSigner
from ciphermq.crypto.pki import certificate_file, dates, keyfile, renewal_request
from ciphermq.errors import CipherMQError
from ciphermq.server.certificates.tls_reload import TlsReloader
from ciphermq.server.certificates.tls_state import TlsState, first_certificate
from ciphermq.server.renewal.desk import RenewalDesk
from ciphermq.server.settings import TlsSection

SERVER_RENEWAL_POLL: Final = 60.0  # limit
"""Seconds between a server's checks for its renewed certificate, once the current certificate is in
the last third of its lifetime.
"""

_log = get_logger("server")


class OwnCertificate:
    """Asks for the server's next certificate when renewal is due, and puts it into use."""

    def __init__(
        self,
        desk: RenewalDesk,
        tls: TlsReloader,
        files: TlsSection,
        spare: Path,
        now_ms: Callable[[], int],
    ) -> None:
        """Create the renewer.

        `spare` is the file for a renewed certificate if `files.cert_path` can't be written.
        """
        self._desk = desk
        self._tls = tls
        self._files = files
        self._spare = spare
        self._now_ms = now_ms
        self._checking = asyncio.Lock()
        self.fault: str | None = None
        """Why the certificate is not renewed although renewal is due, if the cause is known."""

    async def watch(self) -> None:
        """Check regularly, until cancelled."""
        task = asyncio.current_task()
        # Don't rely on `CancelledError` to end the loop: if a database connection breaks during the
        # cancellation, the catalog raises its own error instead.
        while task is not None and not task.cancelling():
            await self.check()
            if not task.cancelling():
                await asyncio.sleep(SERVER_RENEWAL_POLL)

    async def check(self, holder: str | None = None) -> None:
        """If the certificate's renewal is due, request it or install the CA's answer.

        Failures are logged.

        If `holder` is given, nothing happens unless it names this server.
        """
        if holder not in {None, renewal_request.holder_of(self._tls.current.certificate)}:
            return
        async with self._checking:
            state, fault = self._tls.current, None
            due_ms = renewal_request.due_ms([state.certificate])
            if state.verifier.renews and self._now_ms() >= due_ms:
                try:
                    fault = await self._renew(state)
                except (CipherMQError, OSError) as error:
                    fault = str(error)
            if fault and fault != self.fault:
                _log.warning("the server's certificate is not renewed", reason=fault)
            self.fault = fault

    async def _renew(self, state: TlsState) -> str | None:
        answer = await self._desk.ask(None, await in_thread(self._request, state))
        if not answer.certificates:
            return f"the CA has refused: {answer.refusal}" if answer.refusal else None
        (new,) = renewal_request.check_answer(
            answer.certificates, [state.certificate], state.verifier, self._now_ms()
        )
        await in_thread(self._store, new)
        _log.info(
            "the server's certificate is renewed",
            valid_until=dates.to_text(dates.validity_ms(new)[1]),
        )
        self._tls.reload_soon()
        return None

    @holds_secrets
    def _request(self, state: TlsState) -> bytes:
        password = self._files.key_password()
        key = keyfile.read_key(self._files.key_path, password.encode() if password else None)
        signer = FileSigner(key, (state.certificate.public_bytes(Encoding.DER),))
        return renewal_request.make(signer, [state.certificate], self._now_ms())

    def _store(self, new: x509.Certificate) -> None:
        """Write the new certificate to `cert_path` if possible, or else to the file `spare`.

        `cert_path` is preferred, because backups read only that file.
        """
        path = self._files.cert_path
        with suppress(OSError):  # the file may be on a read-only mount
            # Read the certificate in `cert_path` again. It may differ from the certificate in use,
            # which can come from the fallback file `spare`.
            stored = first_certificate(certificate_file.in_use(path, self._now_ms()))
            is_own = renewal_request.holder_of(stored) == renewal_request.holder_of(new)
            # Don't overwrite a symlink, or a file that was replaced in the meantime: someone else
            # manages those.
            if is_own and not path.is_symlink() and not renewal_request.is_later(stored, new):
                certificate_file.replace(path, new)
                return
        with disk.writing(self._spare):
            certificate_file.replace(self._spare, new)
