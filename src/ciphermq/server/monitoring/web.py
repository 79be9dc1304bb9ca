"""The broker's HTTP server: health checks, metrics for Prometheus, a page for operators.

The HTTP server runs from before the engine is ready until after the last client has left, so that
operators and monitoring can watch start and stop. If it can't start, the broker starts without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from ciphermq._common.shielding import shield
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import ListenFailed, NotFound
from ciphermq.http import origin
from ciphermq.http.logins import Logins
from ciphermq.http.metrics import MEDIA_TYPE
from ciphermq.http.origin import BROKER_HEADER
from ciphermq.http.server import HttpServer, Request, Response, text
from ciphermq.http.site import Site
from ciphermq.server.access.policy import BROKER, Action
from ciphermq.server.certificates.client_certificates import ClientCertificates
from ciphermq.server.certificates.readiness import why_tls_refuses_all
from ciphermq.server.certificates.tls_reload import TlsReloader
from ciphermq.server.cluster_parts import ClusterMonitor
from ciphermq.server.context import ServerContext
from ciphermq.server.engine.interface import Disk
from ciphermq.server.monitoring import metrics
from ciphermq.server.page.page import BrokerPage
from ciphermq.server.settings.server import HttpSection
from ciphermq.transport.acceptor import ConnectionAcceptor
from ciphermq.transport.address import HostPort, format_address

_READ: Final = ("GET", "HEAD")
_LOG_IN: Final = (
    "To log in, run `ciphermq page` as an administrator and open the link that it prints."
)
_CONTENT: Final = "Message content can't be shown: messages are encrypted from end to end."

_log = get_logger("server")


class Web:
    """Serves HTTP at `http.address`, if that is set."""

    def __init__(
        self,
        settings: HttpSection,
        context: ServerContext,
        acceptor: ConnectionAcceptor,
        tls: TlsReloader,
        *,
        log_stats: Callable[[], Mapping[str, int]],
        broker: Callable[[], HostPort],
        not_serving: Callable[[], str | None],
        cluster: ClusterMonitor | None = None,
    ) -> None:
        """Create the HTTP server without starting it.

        `broker` returns the address that clients connect to. `not_serving` returns why the broker
        serves no clients, or None if it does.
        """
        self._settings = settings
        self._context = context
        self._acceptor = acceptor
        self._tls = tls
        self._log_stats = log_stats
        self._broker = broker
        self._not_serving = not_serving
        self._cluster = cluster
        self._started_ms = context.now_ms()
        self._server: HttpServer | None = None
        self._disk_query: asyncio.Task[Disk | None] | None = None
        self.client_certificates = ClientCertificates(context, tls)
        acceptor.on_client(self.client_certificates.connected)
        self._page = BrokerPage(
            context,
            acceptor,
            tls,
            self.client_certificates,
            self._disk,
            self._why_not_ready,
            cluster,
        )
        self._logins = Logins(context.now_ms, self._is_administrator, context.audit)
        self._site = Site(
            "CipherMQ broker",
            self._page.views,
            actions=self._page.actions,
            logins=self._logins,
            hosts=settings.hosts,
            open_here=settings.names,
            how_to_log_in=_LOG_IN,
            content=_CONTENT,
        )

    @property
    def where(self) -> HostPort | None:
        """The bound address, or None if the HTTP server isn't listening."""
        server = self._server
        return None if server is None else (server.host, server.port)

    async def start(self) -> None:
        """Listen, if that is possible."""
        address = self._settings.address
        if address is None:
            return
        server = HttpServer(address.host, address.port, self._answer, self._context.audit)
        try:
            await server.start()
        except ListenFailed as error:
            _log.warning(
                "no metrics, health checks or page: the broker can't listen there. Give it an "
                'http.address of its own, or "" for none',
                address=format_address(tuple(address)),
                reason=str(error),
            )
            return
        self._server = server

    def start_history(self) -> None:
        """Start watching clients' certificates, and collecting data for the page's charts.

        Called when the engine is ready.
        """
        self.client_certificates.start()
        if self._server is not None:
            self._page.history.start()

    def make_login(self, client: str) -> dict[str, str]:
        """Return the page's address, and a token with which a browser can log in as `client`."""
        if self.where is None:
            raise NotFound("this broker serves no page: see http.address in its configuration")
        return {"address": format_address(self.where), "token": self._logins.make_token(client)}

    def end_logins(self) -> None:
        """Make all administrators log in again, because one of them may have been revoked."""
        self._logins.end_all()

    async def close(self) -> None:
        """Stop listening. May be called again."""
        await self.client_certificates.stop()
        await self._page.history.stop()
        if self._server is not None:
            await self._server.close()
            self._server = None

    def _is_administrator(self, client: str) -> bool:
        return self._context.access.decide(client, Action.SEE, BROKER)

    async def _answer(self, request: Request) -> Response:
        if request.method not in _READ:
            return await self._site.answer(request)
        match request.path:
            case "/health/live":
                answer = text(HTTPStatus.OK, "ok")
            case "/health" | "/health/ready":
                answer = await self._ready()
            case "/metrics":
                origin.check_reader(request, self._settings.hosts)
                return await self._metrics()
            case _:
                why = self._not_serving()
                if why is not None and not self._context.sessions and "/view/" in request.path:
                    return text(HTTPStatus.SERVICE_UNAVAILABLE, f"No metrics now: {why}")
                return await self._site.answer(request)
        return replace(answer, headers=((BROKER_HEADER, format_address(self._broker())),))

    async def _ready(self) -> Response:
        why = await self._why_not_ready()
        return text(HTTPStatus.SERVICE_UNAVAILABLE, why) if why else text(HTTPStatus.OK, "ok")

    async def _why_not_ready(self) -> str | None:
        return self._not_serving() or self._why_unhealthy(await self._disk())

    def _why_unhealthy(self, disk: Disk | None) -> str | None:
        """Return why a running broker admits no client, or stores no message."""
        return (
            why_tls_refuses_all(self._tls.current, self._context.now_ms())
            or self._acceptor.why_all_refused()
            or self._context.engine.unavailable()
            or ("the disk is full: nothing new is stored" if disk and disk.full else None)
        )

    async def _disk(self) -> Disk | None:
        """Query the disk in a thread, since a network disk may hang.

        Calls during a running query wait for its result, so there is only one such thread.
        """
        if self._disk_query is None or self._disk_query.done():
            query = asyncio.to_thread(self._context.engine.disk)
            self._disk_query = asyncio.get_running_loop().create_task(query)
        return await shield(self._disk_query)

    async def _metrics(self) -> Response:
        context, why = self._context, self._not_serving()
        if why is not None and not context.sessions:
            return text(HTTPStatus.SERVICE_UNAVAILABLE, why)
        disk = await self._disk()
        sources = metrics.MetricSources(
            context=context,
            acceptor=self._acceptor,
            expiries_ms=self._tls.current.expiries_ms(),
            on_schedule=self._tls.current.on_schedule(context.now_ms()),
            renewal_age=self._tls.current.renewal_age(context.now_ms()),
            clients=await self.client_certificates.clients(),
            disk=disk,
            lines_dropped=self._log_stats().get("lines_dropped", 0),
            uptime=(context.now_ms() - self._started_ms) / 1000,
            ready=why is None and self._why_unhealthy(disk) is None,
            cluster=self._cluster,
        )
        return Response(await metrics.page(sources, names=self._settings.names), MEDIA_TYPE)
