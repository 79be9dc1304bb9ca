"""Serves peers that may only renew certificates: the CA's renewal command, and expired clients."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from ciphermq._common.telemetry import get_logger
from ciphermq.crypto.pki import dates, names
from ciphermq.errors import AccessRefused, CertificateError, CipherMQError, Refused, Unavailable
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import LARGEST_NUMBER, Frame, Hello, Request
from ciphermq.server.certificates.tls_reload import TlsReloader
from ciphermq.server.context import ServerContext
from ciphermq.server.renewal.admission import why_only_renewal
from ciphermq.server.renewal.own_certificate import OwnCertificate
from ciphermq.server.requests.handlers import HANDLERS
from ciphermq.server.sessions.outcomes import to_refusal
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.listener import StartSession
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.version import SOFTWARE

RENEWAL_SESSION: Final = 60.0  # limit
"""Seconds for which a client that may only renew its certificate can stay connected."""

_AGENT_SESSION: Final = 3600.0
_OPEN_TO_ALL: Final = (frames.CrlGet, frames.CrlPut, frames.RenewalAsk)

_log = get_logger("server")


class RenewalService:
    """Decides for each new connection whether it gets a normal session or a `RenewalSession`."""

    def __init__(
        self,
        context: ServerContext,
        tls: TlsReloader,
        own: OwnCertificate,
        refused: Callable[[str, CipherMQError], None],
    ) -> None:
        """Create the service. `refused` is called with a refused peer's address and the error."""
        self.context = context
        self.own = own
        self.refused = refused
        self.sessions: dict[RenewalSession, None] = {}
        self._tls = tls

    def check_client(self, certificate: bytes, context: ssl.SSLContext) -> None:
        """Raise `CertificateError` if a peer must be refused although its handshake succeeded."""
        self._tls.check_client(certificate, context)
        self._why_only_renewal(certificate)

    def _why_only_renewal(self, certificate: bytes) -> Refused | None:
        if not self._tls.ignores_dates:
            return None
        return why_only_renewal(self._tls.verifier(), certificate, self.context.now_ms())

    def before(self, start: StartSession) -> StartSession:
        """Wrap `start`, so that it is only called for peers that aren't restricted to renewal."""
        return partial(self._start, start)

    def _start(self, start: StartSession, connection: TlsConnection, client: str) -> None:
        try:
            why = self._why_only_renewal(connection.peer_certificate)
        # The certificate or its CA has expired since `check_client`.
        except CertificateError as error:
            why = AccessRefused(str(error))
        certificate = names.load(connection.peer_certificate)
        is_agent = names.is_renewal_agent(certificate)
        if is_agent and why is None:
            why = AccessRefused(f"{client!r} may only renew certificates")
        if why is None:
            start(connection, client)
        elif connection.protocol is None:
            connection.abort(why)  # a 1.x client can't renew
        else:
            # The peer may be the CA's own command that renews certificates (`is_agent`), which may
            # list and answer renewal requests. That command connects with a new, short-lived
            # certificate on each run, and loses these rights when that certificate expires.
            ended = self.context.now_ms() >= dates.validity_ms(certificate)[1]
            RenewalSession(self, connection, client, why, is_agent=is_agent and not ended)

    async def close(self) -> None:
        """End the sessions of all peers that may only renew certificates."""
        tasks = [session.end(Unavailable("the broker is stopping")) for session in [*self.sessions]]
        await asyncio.gather(*filter(None, tasks), return_exceptions=True)


class RenewalSession:
    """A session that only serves CRLs and renewals, one request at a time."""

    def __init__(
        self,
        service: RenewalService,
        connection: TlsConnection,
        client: str,
        why: Refused,
        *,
        is_agent: bool,
    ) -> None:
        """Start the session. `why` is the error for any frame that the peer may not send."""
        self._service = service
        self._context = service.context
        self._client = client
        self._why = why
        self._is_agent = is_agent
        self._task: asyncio.Task[None] | None = None
        self._connection = FrameConnection(connection)
        self._timeout = asyncio.get_running_loop().call_later(
            _AGENT_SESSION if is_agent else RENEWAL_SESSION, self.end, why
        )
        service.sessions[self] = None
        self._connection.attach(self._on_frame, self._on_lost)

    def end(self, error: Refused) -> asyncio.Task[None] | None:
        """Close the connection, and return the task of the request in progress, if any."""
        self._connection.attach(lambda _: None, self._on_lost)
        self._connection.fail(error)
        return self._task

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, frames.Close):
            self._connection.close()
        elif isinstance(frame, Hello) and frame.renews_only:
            self._connection.send(self._hello())
            _log.info("connected to renew", client=self._client, peer=self._connection.peer)
        elif self._task is None and self._allows(frame):
            request = cast("Request", frame)
            self._task = asyncio.get_running_loop().create_task(self._answer(request))
        else:
            self._service.refused(self._connection.peer, self._why)
            self.end(self._why)

    def _allows(self, frame: Frame) -> bool:
        return isinstance(frame, _OPEN_TO_ALL) or (
            self._is_agent and isinstance(frame, frames.RenewalList | frames.RenewalPut)
        )

    def _hello(self) -> Hello:
        context = self._context
        return Hello(
            software=SOFTWARE,
            now_ms=context.now_ms(),
            crl_number=min(context.keys.crl_number, LARGEST_NUMBER),
            client=self._client,
            takes_crls=context.crls.numbers() if context.crls else {},
        )

    async def _answer(self, frame: Request) -> None:
        answer: Frame
        try:
            answer = frames.Ok(request=frame.request, result=await self._result(frame))
        except Exception as error:  # noqa: BLE001  (the peer waits for an answer to any error)
            refused = to_refusal(error, self._client)
            self._context.refused(self._client, refused)
            answer = frames.Error(request=frame.request, code=refused.code, message=str(refused))
        self._task = None
        self._connection.send(answer)

    async def _result(self, frame: Request) -> Any:
        desk, own = self._context.renewals, self._service.own
        if isinstance(frame, frames.RenewalList):
            # The CA is asking for the list of renewal requests. It may just have sent the CRL that
            # switches automatic renewal on. So first let this server add the request for its own
            # certificate.
            await own.check()
            return await desk.waiting(frame.after)
        if isinstance(frame, frames.RenewalPut):
            await desk.answer(frame.holder, frame.certificates, frame.refusal)
            await own.check(frame.holder)
            return None
        return await HANDLERS[frame.TYPE](self._context, self._client, frame)

    def _on_lost(self, reason: CipherMQError | None) -> None:
        self._timeout.cancel()
        self._service.sessions.pop(self, None)
