"""Finds readers whose node has stopped delivering, and moves them to another node.

A node delivers a queue's messages through its own replica of the queue. A full disk can crash that
replica while the node keeps running. RabbitMQ then assigns messages to the node's consumers, but
nobody delivers them. They are not counted as waiting either, until the channel is closed. A replica
that restarts by itself may have lost entries, so whatever such a node delivers afterwards can't be
trusted.
"""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.nodes.pool import ConnectionPool
from ciphermq.cluster.engine.reading.reader import QueueReader, QueueReaders
from ciphermq.errors import Refused
from ciphermq.transport.address import format_address

_POLL_INTERVAL: Final = 2.0
_CONCURRENCY: Final = 16

_log = get_logger("engine")


class SilentNodes:
    """Detects a RabbitMQ node that has stopped delivering a queue, and switches to another node."""

    def __init__(self, readers: QueueReaders, pool: ConnectionPool) -> None:
        self._readers = readers
        self._pool = pool
        self.found = 0
        """How many times a node was found not to deliver a queue's waiting messages."""

    async def watch(self) -> None:
        """Regularly test the nodes of readers that have had no delivery lately, until cancelled."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            silent = [reader for reader in self._readers if reader.is_silent()]
            for at in range(0, len(silent), _CONCURRENCY):
                await asyncio.gather(*map(self._check, silent[at : at + _CONCURRENCY]))

    async def _check(self, reader: QueueReader) -> None:
        node = reader.connection.node
        try:
            if await reader.delivers():
                return
        except (Refused, *FAILURES):  # the reader reconnects by itself, to any node
            reader.adjust()
            return
        self.found += 1
        _log.error(
            "a RabbitMQ node has messages for this server and does not deliver them: another node "
            "does now. A full disk may have ended the queue's replica there: free some space, and "
            "start that node again",
            node=format_address(node),
            queue=reader.name,
        )
        self._pool.avoid(node)
        self._pool.release(reader.connection)
        reader.read_by(self._pool.take())
