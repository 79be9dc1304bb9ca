"""Makes clients fail over to another server of the cluster when this one can't serve them.

A client tries the addresses of its URL one by one. When a server can't reach its queues, it
closes its connections, and treats new connections as follows.

If the client's HELLO says that it has other servers to try, the connection is refused. Any other
connection is accepted, since operators need the STATUS request. But once that client asks for a
queue, the server waits briefly and then closes the connection. The wait keeps clients from
reconnecting in a tight loop, either because all servers are cut off, or because a client
keeps picking this server at random.

A server that can't reach the catalog still serves most requests, and may be a client's only
address, so it refuses no connection. When a client's requests fail, the server asks that client to
reconnect, and repeats this until the client has chosen another server.
"""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common import chance
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import Refused, Unavailable
from ciphermq.protocol.cmq2.frames import NO_CATALOG, Reconnect
from ciphermq.server.cluster_parts import ClusterHealth
from ciphermq.server.context import ServerContext
from ciphermq.server.sessions.cut_off_session import CutOffSession, end_session
from ciphermq.server.sessions.session import Session
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.tls_connection import TlsConnection

_OUTAGE_INTERVAL: Final = 0.25
_CATALOG_INTERVAL: Final = 3.0
"""Seconds between checks whether this server has lost the catalog while another server still has
it. If so, the clients whose requests were refused since the last check are asked to reconnect.
"""
_MIN_CLOSE_DELAY: Final = 0.25
_MAX_CLOSE_DELAY: Final = 4.0

_log = get_logger("server")


class ClientFailover:
    """Starts and ends a server's sessions according to whether the server can serve them."""

    def __init__(self, context: ServerContext, health: ClusterHealth) -> None:
        self._context = context
        self._health = health
        self._outage_since: float | None = None
        self._unserved: set[str] = set()
        """The clients whose requests were refused with `Unavailable` since the last check of the
        catalog.
        """
        context.refusal_observers.append(self._note_refusal)

    def start_session(self, connection: TlsConnection, client: str) -> None:
        """Start the session of a ``cmq/2`` client."""
        if self._close_delay() is None:
            Session(self._context, FrameConnection(connection), client)
        else:
            CutOffSession(self._context, FrameConnection(connection), client, self._close_delay)

    def _close_delay(self) -> float | None:
        """Return how long to wait before closing a connection, or None if there is no outage.

        The delay is short at the beginning of an outage. A client that picks a server at random
        may hit this one again, and can so make about ten attempts in five seconds.
        """
        if self._outage_since is None or self._health.outage() is None:
            return None
        lasted = asyncio.get_running_loop().time() - self._outage_since
        ceiling = min(max(lasted / 2, _MIN_CLOSE_DELAY), _MAX_CLOSE_DELAY)
        return ceiling * chance.jitter.uniform(0.5, 1.0)

    async def watch_queues(self) -> None:
        """End all sessions whenever this server loses access to its queues. Run until cancelled."""
        while True:
            await asyncio.sleep(_OUTAGE_INTERVAL)
            outage = self._health.outage()
            if outage is not None and self._outage_since is None:
                self._outage_since = asyncio.get_running_loop().time()
                self._end_sessions(outage)
            elif outage is None and self._outage_since is not None:
                self._outage_since = None
                _log.warning("this server accepts clients again")

    def _end_sessions(self, reason: str) -> None:
        sessions = list(self._context.sessions)
        _log.error(
            "this server sends its clients to other servers", reason=reason, clients=len(sessions)
        )
        for session in sessions:
            end_session(session)

    def _note_refusal(self, client: str, error: Refused) -> None:
        if isinstance(error, Unavailable):
            self._unserved.add(client)

    async def watch_catalog(self) -> None:
        """Ask refused clients to reconnect if this server can't use the catalog but another can.

        Runs until cancelled.
        """
        while True:
            await asyncio.sleep(_CATALOG_INTERVAL)
            if self._unserved and await self._health.lacks_catalog_alone():
                self._ask_unserved_to_reconnect()
            self._unserved.clear()

    def _ask_unserved_to_reconnect(self) -> None:
        for session in list(self._context.sessions):
            is_unserved = session.client in self._unserved
            if is_unserved and isinstance(session, Session) and session.connection.open:
                _log.info("asked to reconnect", client=session.client, reason=NO_CATALOG)
                session.connection.send(Reconnect(reason=NO_CATALOG))
