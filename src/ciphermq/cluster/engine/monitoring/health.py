"""Finds out whether this server is cut off from RabbitMQ or PostgreSQL, and logs alarms."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.nodes.connections import ClusterConnection
from ciphermq.cluster.engine.nodes.pool import ConnectionPool
from ciphermq.cluster.engine.peers.notices import ServerNotices
from ciphermq.cluster.engine.peers.roll_call import RollCall, RollQuestion
from ciphermq.errors import ClusterError, Refused

_CHECK_INTERVAL: Final = 0.5
_CATALOG: Final = "catalog"
"""The subject of the `RollCall` question with which a server asks all servers whether they can use
PostgreSQL.
"""
_ALARM_PROBE: Final = "alarm probe"
"""A notice that all servers ignore. It is published only to find out whether RabbitMQ has an alarm.
"""
_PROBE_TIMEOUT: Final = 2.0

_log = get_logger("engine")


class ServerHealth:
    """The state of one server's connections to the rest of its cluster."""

    def __init__(
        self,
        *,
        reading: ClusterConnection,
        writing: ClusterConnection,
        pool: ConnectionPool,
        notices: ServerNotices,
        roll_call: RollCall,
        has_catalog: Callable[[], bool],
    ) -> None:
        self._reading = reading
        self._writing = writing
        self._pool = pool
        self._notices = notices
        self._roll_call = roll_call
        self._has_catalog = has_catalog
        self.outage: str | None = None
        """Why this server is cut off from RabbitMQ, or None if it is not. A brief loss of the
        connection doesn't count.
        """
        roll_call.subjects[_CATALOG] = self._answer

    async def watch_connections(self) -> None:
        """Regularly check the connections to RabbitMQ and update `outage`, until cancelled."""
        while True:
            outage = self._find_outage()
            if outage is not None and self.outage is None:
                # Reporting an outage disconnects the clients, which cancels their consumers in
                # RabbitMQ. If a channel with cancelled consumers is then lost, the server publishes
                # its unacked batches again, in case RabbitMQ never redelivers them. If RabbitMQ has
                # requeued them after all, they are duplicates. To avoid that, abort the connections
                # that carry deliveries before reporting the outage.
                for connection in self._pool.in_use():
                    connection.leave()
                await asyncio.sleep(_CHECK_INTERVAL)
            self.outage = outage
            await asyncio.sleep(_CHECK_INTERVAL)

    def _find_outage(self) -> str | None:
        """Return why this server is cut off from RabbitMQ, or None if it is not.

        The server has separate connections for declaring, publishing and consuming. It is cut off
        if all connections of any one kind are. The other kinds may still work, because a firewall
        or a changed password may block only new connections.
        """
        for connections in ([self._reading], [self._writing], self._pool.in_use()):
            if connections and all(each.is_cut_off() for each in connections):
                return connections[0].failure or "no RabbitMQ node answers this server"
        return None

    async def keep_connecting(self) -> None:
        """Keep retrying failed connections to RabbitMQ, until cancelled.

        If the server has no clients, nothing else would retry them.
        """
        while True:
            await asyncio.sleep(_CHECK_INTERVAL)
            for connection in (self._writing, self._reading, *self._pool.in_use()):
                if connection.is_connecting:
                    with suppress(ClusterError):
                        await connection.open()

    async def log_alarms(self) -> None:
        """Log the start and the end of each memory or disk alarm in RabbitMQ, until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(_CHECK_INTERVAL)
            if (reason := self._writing.alarm) is not None:
                _log.warning("RabbitMQ has an alarm and accepts no messages", reason=reason)
                began = loop.time()
                await self._wait_for_end_of_alarm()
                _log.warning("RabbitMQ's alarm has ended", seconds=round(loop.time() - began))

    async def _wait_for_end_of_alarm(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_INTERVAL)
            if not self._writing.blocked():
                # The connection may be new, and RabbitMQ tells a connection of an alarm only when
                # it publishes. So publish something before believing that the alarm has ended.
                await self._notices.send_and_wait(_ALARM_PROBE, _PROBE_TIMEOUT)
                if not (self._writing.blocked() or self._writing.is_connecting):
                    return

    async def lacks_catalog_alone(self) -> bool:
        """Return whether this server can't use PostgreSQL although another server can."""
        if self._has_catalog():
            return False
        try:
            result = await self._roll_call.ask(_CATALOG, [])
        except Refused:
            return False
        return not self._has_catalog() and any(each.get(_CATALOG) for each in result.answers)

    async def _answer(self, _: RollQuestion) -> dict[str, int]:
        return {_CATALOG: int(self._has_catalog())}
