"""Tells every server that RabbitMQ has lost a queue, so that senders learn of it.

Each server includes the id of the last loss in its store id, and makes its clients reconnect when
it changes. Relays then resend all messages that have no receipt, as they do when a single broker
has lost its data.

Servers poll the catalog for losses instead of sending notices, for two reasons. A notice would not
get through during a RabbitMQ alarm. And polling merges the queues that are repaired together into
one loss.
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
    """Records the queue losses that this server finds, and reports the losses found by
    any server."""

    def __init__(self, shared: PostgresLosses) -> None:
        self.callbacks: list[Callable[[str], None]] = []
        """See `Engine.on_loss`."""
        self._shared = shared
        self._last = ""
        self._noted = 0
        self._recorded = 0

    def note(self, queue: str) -> None:
        """Note that a queue was missing from RabbitMQ, and has been declared again."""
        # Ignore dead-letter and reply queues, because resending would not restore their messages.
        if not (queue.startswith(DEAD_PREFIX) or reply_queue_owner(queue)):
            self._noted += 1

    async def record(self) -> None:
        """Store the noted losses in the catalog. If the catalog fails, the next call
        tries again."""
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
