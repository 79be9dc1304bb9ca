"""A short-lived connection for CRL and certificate renewal requests. It carries no messages."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import CipherMQError, ConnectionLost, WaitTimeout, refusal
from ciphermq.protocol.cmq2.frames import Close, Error, Frame, Hello, Ok, Request
from ciphermq.transport.dialler import dial
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.options import LinkOptions
from ciphermq.version import SOFTWARE


class ShortConnection:
    """An open connection for one request at a time. Use `short_connection` to open one."""

    def __init__(self, timeout: float) -> None:
        self.transport: FrameConnection
        self._timeout = timeout
        self._number = 0
        self._answer: asyncio.Future[Any] | None = None
        self._error: CipherMQError | None = None

    @property
    def hello(self) -> Hello:
        """The broker's HELLO."""
        return self.transport.hello or Hello()

    def check_not_revoked(self, verifier: ChainVerifier) -> None:
        """Raise `CertificateError` if the broker's certificate is revoked."""
        verifier.check_not_revoked(names.load(self.transport.peer_certificate))

    async def request(self, kind: type[Request], **members: Any) -> Any:
        """Return the result of a request. Raises the refusal, `ConnectionLost` or `WaitTimeout`."""
        if self._error is not None:
            raise self._error
        self._number += 1
        self._answer = asyncio.get_running_loop().create_future()
        self.transport.send(kind(request=self._number, **members))
        try:
            async with asyncio.timeout(self._timeout):
                return await self._answer
        except TimeoutError:
            raise WaitTimeout(
                f"the broker ({self.transport.peer}) did not answer {kind.TYPE.name} within "
                f"{self._timeout:g} s"
            ) from None

    def on_frame(self, frame: Frame) -> None:
        """Handle the answer to the current request, or a CLOSE. Ignore all other frames."""
        if isinstance(frame, Close):
            self.on_lost(refusal(frame.code, frame.reason) if frame.code else None)
        elif self._answer is None or self._answer.done():
            return
        elif isinstance(frame, Ok) and frame.request == self._number:
            self._answer.set_result(frame.result)
        elif isinstance(frame, Error) and frame.request == self._number:
            self._answer.set_exception(refusal(frame.code, frame.message))

    def on_lost(self, error: CipherMQError | None) -> None:
        """Fail the waiting request, and all later ones."""
        self._error = self._error or error or ConnectionLost("the broker closed the connection")
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(self._error)
            # Retrieve the exception, or asyncio logs it if the caller has stopped waiting.
            self._answer.exception()


@asynccontextmanager
async def short_connection(
    url: str,
    context: ssl.SSLContext,
    verifier: ChainVerifier,
    *,
    server_name: str | None,
    options: LinkOptions | None,
    timeout: float,  # noqa: ASYNC109 - of each request
) -> AsyncIterator[ShortConnection]:
    """Connect to the broker, and check that its certificate is not revoked.

    All CRLs of `verifier` count, even expired ones. Raises as `dial` does, or `CertificateError`.
    """
    connection = ShortConnection(timeout)
    connection.transport = await dial(
        url,
        context,
        hello=Hello(software=SOFTWARE, renews_only=True),
        on_frame=connection.on_frame,
        on_lost=connection.on_lost,
        server_name=server_name,
        options=options,
    )
    try:
        connection.check_not_revoked(verifier)
        yield connection
    finally:
        connection.transport.close()
