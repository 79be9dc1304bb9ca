"""Makes clients fail over to another server of the cluster when this one can't serve them.

A client tries the addresses of its URL in a random order, and goes on to the next one after
`Unavailable`. So a server without its queues closes its connections and refuses new ones. If all
servers do so, clients back off as they do while all servers are stopped.

A server without the catalog still serves most requests, and may be a client's only address. So it
refuses no connection. It asks those clients to reconnect whose requests have failed, and repeats
that until they have chosen another server.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import Refused, Unavailable
from ciphermq.protocol.cmq2.frames import Reconnect
from ciphermq.server.cluster_parts import ClusterHealth
from ciphermq.server.context import ServerContext
from ciphermq.server.session import Session
from ciphermq.transport.acceptor import StartSession
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.tls_connection import TlsConnection

_OUTAGE_INTERVAL: Final = 0.25
_CATALOG_INTERVAL: Final = 3.0
"""The fewest seconds between two requests that a client reconnect because of the catalog."""
_NO_QUEUES: Final = "the server is cut off from RabbitMQ; its log and /health/ready have the reason"
"""One text for all causes: a waiting client logs each new text, and needs no node's address."""
_NO_CATALOG: Final = "this server can't use the database, and another server can"

_log = get_logger("server")


class ClientFailover:
    """Ends and refuses a server's sessions according to its health."""

    def __init__(self, context: ServerContext, health: ClusterHealth) -> None:
        self._context = context
        self._health = health
        self._unserved: set[str] = set()
        """The clients that have got `Unavailable` since the last check of the catalog."""
        context.refusal_observers.append(self._note_refusal)

    def before(self, start: StartSession) -> StartSession:
        """Return a function that refuses a client during an outage, and otherwise calls `start`."""
        return partial(self._start, start)

    def _start(self, start: StartSession, connection: TlsConnection, client: str) -> None:
        if self._health.outage() is None:
            start(connection, client)
            return
        # Only counted: each waiting client would add a log line every few seconds.
        self._context.refusals.count(Unavailable.code)
        if connection.protocol is None:
            connection.abort(Unavailable(_NO_QUEUES))  # 1.x has no frame for a refusal
        else:
            FrameConnection(connection).fail(Unavailable(_NO_QUEUES))

    async def watch_queues(self) -> None:
        """End all sessions at the start of each outage, until cancelled."""
        was_out = False
        while True:
            await asyncio.sleep(_OUTAGE_INTERVAL)
            outage = self._health.outage()
            if outage is not None and not was_out:
                self._end_sessions(outage)
            elif outage is None and was_out:
                _log.warning("this server accepts clients again")
            was_out = outage is not None

    def _end_sessions(self, reason: str) -> None:
        sessions = list(self._context.sessions)
        _log.error(
            "this server sends its clients to other servers", reason=reason, clients=len(sessions)
        )
        for session in sessions:
            session.drain(_NO_QUEUES)
            # At once: a client publishes nothing elsewhere while it awaits a confirm here.
            session.connection.close(_NO_QUEUES, Unavailable.code)

    def _note_refusal(self, client: str, error: Refused) -> None:
        if isinstance(error, Unavailable):
            self._unserved.add(client)

    async def watch_catalog(self) -> None:
        """Ask clients to reconnect if they need another server's catalog, until cancelled."""
        while True:
            await asyncio.sleep(_CATALOG_INTERVAL)
            if self._unserved and await self._health.lacks_catalog_alone():
                self._ask_unserved_to_reconnect()
            self._unserved.clear()

    def _ask_unserved_to_reconnect(self) -> None:
        for session in list(self._context.sessions):
            is_unserved = session.client in self._unserved
            if is_unserved and isinstance(session, Session) and session.connection.open:
                _log.info("asked to reconnect", client=session.client, reason=_NO_CATALOG)
                session.connection.send(Reconnect(reason=_NO_CATALOG))
