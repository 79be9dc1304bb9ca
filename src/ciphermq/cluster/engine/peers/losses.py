"""Tells every server that RabbitMQ has lost a queue, so that senders learn of it.

Each loss gets a random id. A server reports a *store id* to its clients, by which they notice that
a broker has lost its data. The server includes the last loss's id in that store id, and makes its
clients reconnect when the id changes. Each Outbox's relay then resends all messages that have no
receipt, as it does when a single broker has lost its data.

Servers poll PostgreSQL for losses instead of notifying each other through RabbitMQ, for two
reasons. A notice would not get through during a RabbitMQ alarm. And with polling, several queues
that are repaired together count as one loss.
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
    """Records the lost queues that this server finds, and learns of those that others find."""

    def __init__(self, shared: PostgresLosses) -> None:
        self.callbacks: list[Callable[[str], None]] = []
        """The functions to call with the loss's id when RabbitMQ has lost a queue. See
        `Engine.on_loss`.
        """
        self._shared = shared
        self._last = ""
        self._noted = 0
        self._recorded = 0

    def note(self, queue: str) -> None:
        """Note that a queue was missing from RabbitMQ, and has been declared again."""
        # A loss makes senders resend their messages. That would not restore the messages of a
        # dead-letter queue or a reply queue, so ignore those queues.
        if not (queue.startswith(DEAD_PREFIX) or reply_queue_owner(queue)):
            self._noted += 1

    async def record(self) -> None:
        """Store in PostgreSQL that queues were lost, if any were since the last call.

        If PostgreSQL fails, the next call tries again.
        """
        if (noted := self._noted) > self._recorded:
            with suppress(CatalogError):
                await self._shared.add()
                self._recorded = noted

    async def read(self) -> None:
        """Call the callbacks if PostgreSQL has a new loss of a queue. Raises `CatalogError`."""
        if (last := await self._shared.last()) != self._last:
            self._last = last
            for callback in self.callbacks:
                callback(last)

    async def watch(self) -> None:
        """Regularly exchange news of lost queues through PostgreSQL, until cancelled."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            await self.record()
            with suppress(CatalogError):  # the catalog logs its outages
                await self.read()
