"""Tells every server that RabbitMQ has lost a queue, so that senders learn of it.

A server adds the id of the last loss to its store id, and has its clients reconnect. Relays then
send again what has no receipt, as after the loss of a single broker's data.

Servers poll the catalog. A notice would not get through an alarm of RabbitMQ, and the interval
makes one loss of the queues that are repaired together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ciphermq.cluster.catalog.losses import PostgresLosses
from ciphermq.errors import CatalogError
from ciphermq.protocol.ids import DEAD_PREFIX, reply_queue_owner

_POLL_INTERVAL: Final = 2.0


class QueueLosses:
    """Records this server's losses, and follows those of all servers."""

    def __init__(self, shared: PostgresLosses) -> None:
        self.callbacks: list[Callable[[str], None]] = []
        """See `Engine.on_loss`."""
        self._shared = shared
        self._last = ""
        self._noted = 0
        self._recorded = 0

    def note(self, queue: str) -> None:
        """A queue was gone, and has been declared again."""
        # Sending again would bring back neither dead letters nor replies.
        if not (queue.startswith(DEAD_PREFIX) or reply_queue_owner(queue)):
            self._noted += 1

    async def record(self) -> None:
        """Store what was noted, or leave that to the next call if the catalog fails."""
        if (noted := self._noted) > self._recorded:
            with suppress(CatalogError):
                await self._shared.add()
                self._recorded = noted

    async def read(self) -> None:
        """Report a loss that is new to this server. Raises `CatalogError`."""
        if (last := await self._shared.last()) != self._last:
            self._last = last
            for callback in self.callbacks:
                callback(last)

    async def watch(self) -> None:
        """Record and read regularly, until cancelled."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            await self.record()
            with suppress(CatalogError):  # the catalog logs its outages
                await self.read()
