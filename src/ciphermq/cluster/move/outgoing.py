"""Reads the queues of a cluster whose servers have stopped, to move them to a journal.

No queue is deleted here, because RabbitMQ may still hold unacknowledged messages for a consumer on
a crashed node, or for a server that is cut off. AMQP 0.9.1 doesn't reveal such messages: a declare
and a purge count only ready messages, and quorum queues can't be deleted "if empty". So the emptied
queues stay in RabbitMQ as *leftovers*, until an operator removes them or the queues move there
again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Final

from aiormq.abc import DeliveredMessage
from aiormq.exceptions import ChannelNotFoundEntity

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology, SharedTopology
from ciphermq.cluster.engine.catalog_errors import available
from ciphermq.cluster.engine.declarations import DUE, EXPIRED, Declarations, explain
from ciphermq.cluster.engine.nodes.connections import (
    FAILURES,
    ClusterConnection,
    ClusterOptions,
    close_channel,
)
from ciphermq.cluster.engine.peers.census import ServerCensus
from ciphermq.cluster.engine.publishing import delays
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.reading.set_aside import SetAsideQueue
from ciphermq.cluster.move.queue_reading import QueueReading
from ciphermq.errors import NotFound, Unavailable
from ciphermq.protocol.topology import ExchangeSpec

_CONCURRENCY: Final = 16

OWN_QUEUES: Final = (EXPIRED, DUE, *(spec.name for spec in delays.QUEUES))
"""The servers' internal queues, which may hold expired or delayed batches of any other queue."""


class ClusterQueues:
    """Reads a cluster's declarations, and the messages in its queues."""

    def __init__(self, options: ClusterOptions, topology: PostgresTopology) -> None:
        """Prepare the connections. The caller must first start the catalog behind `topology`."""
        self._connection = ClusterConnection(options, "move")
        self._declarations = Declarations(self._connection)
        # Give the publisher its own connection. The publisher aborts its connection if a node is
        # slow to confirm, and that must not interrupt our reading of the queues.
        self._marking = ClusterConnection(options, "marks of a move")
        self._publisher = ConfirmedPublisher(self._marking, options.timeout)
        self._census = ServerCensus(self._connection, self._publisher)
        self._lost_consumers = 0
        """How many consumers the queue `EXPIRED` had when a census found none of them alive."""
        self._shared = topology
        self.payloads = topology.payloads
        self._set_aside_queue = SetAsideQueue(self._declarations, self._publisher)

    async def start(self) -> SharedTopology:
        """Connect, and return the cluster's queues, exchanges and bindings.

        Raises `ClusterError` or `CatalogError`.
        """
        await self._connection.open()
        await self._shared.start()
        return await self.declared()

    async def declared(self) -> SharedTopology:
        """Return the cluster's queues, exchanges and bindings. Raises `CatalogError`."""
        return await self._shared.read()

    async def stop(self) -> None:
        """Close the connections. RabbitMQ requeues any messages that were not acknowledged."""
        await asyncio.gather(self._marking.close(), self._connection.close())

    async def servers(self) -> int:
        """Return how many servers of the cluster are running at most.

        Every server consumes the queue `EXPIRED`, so this counts that queue's consumers. They
        include a lost node's consumers, until `live_servers` has found no server.
        """
        try:
            counted = (await self._declarations.exact_counts(EXPIRED)).consumers
        except NotFound:
            return 0
        self._lost_consumers = min(self._lost_consumers, counted)
        return counted - self._lost_consumers

    async def live_servers(self) -> int:
        """Return `servers` without a lost node's consumers, as far as a census can tell.

        A census publishes to the queue `EXPIRED`, so take one only if `servers` stays too high.
        """
        if not (servers := await self.servers()):
            return 0
        counted = servers + self._lost_consumers
        live = await self._census.count(counted)
        if live == 0:
            self._lost_consumers = counted
        return servers if live is None else live

    async def batches(self, queues: Iterable[str]) -> dict[str, int]:
        """Return how many batches wait in each of `queues` that exists.

        RabbitMQ may wrongly report 0 for a queue whose leader is slow.
        """
        found: dict[str, int] = {}
        slots = asyncio.Semaphore(_CONCURRENCY)

        async def count(name: str) -> None:
            async with slots:
                with suppress(NotFound):
                    found[name] = (await self._declarations.counts(name))[0]

        for outcome in await asyncio.gather(*map(count, queues), return_exceptions=True):
            if outcome is not None:
                raise outcome
        return found

    # --- messages -----------------------------------------------------------------------------

    @asynccontextmanager
    async def reading(self, queue: str) -> AsyncIterator[QueueReading]:
        """Yield a `QueueReading` of all messages that are in a queue now.

        Raises `NotFound` if the queue doesn't exist in RabbitMQ. May also raise `Unavailable`.
        """
        channel = await self._connection.channel()
        found = QueueReading(queue, channel, self._publisher)
        try:
            await found.begin()
            yield found
        except ChannelNotFoundEntity as error:
            raise explain(f"queue {queue!r}", error) from error
        except FAILURES as error:
            raise Unavailable(f"queue {queue!r} can't be read: {error}") from error
        finally:
            await found.end()
            await close_channel(channel)

    async def set_aside(self, message: DeliveredMessage) -> None:
        """Store a message that is not a CipherMQ batch in the queue for such messages."""
        await self._set_aside_queue.keep(message)

    # --- finishing the move -------------------------------------------------------------------

    async def remove_exchange(self, spec: ExchangeSpec) -> None:
        """Delete an exchange and its bindings, in RabbitMQ and for all servers."""
        with suppress(NotFound):
            await self._declarations.delete_exchange(spec.name)
        await available(self._shared.remove(spec))

    async def keep_servers_out(self) -> None:
        """Record that the queues have moved to a journal, so that other servers refuse to start."""
        await available(self._shared.set_moved_back(moved=True))

    async def leave(self, queues: list[str]) -> None:
        """Record that these queues have been emptied, but still exist in RabbitMQ."""
        await available(self._shared.leave(queues))

    async def leftovers(self) -> set[str]:
        """Return the emptied queues that an earlier move left in RabbitMQ.

        Raises `CatalogError`.
        """
        return await self._shared.leftovers()

    async def forget_removed(self) -> None:
        """Remove from the catalog the emptied queues that an operator has deleted in RabbitMQ.

        The large payloads that only those queues held are deleted too. Raises `Unavailable` or
        `CatalogError`.
        """
        names = await self.leftovers()
        removed = list(names - (await self.batches(names)).keys())
        # Expired and delayed batches wait in the servers' internal queues. Such a batch still needs
        # the catalog's entry for the queue that it belongs to. So remove no queue from the catalog
        # while the internal queues may hold batches.
        if removed and not await self._has_own_batches():
            await self._shared.forget(removed)
            await self.payloads.clean(now_ms(), 0)

    async def _has_own_batches(self) -> bool:
        """Return whether the internal queues for expired and delayed batches may hold any batch."""
        for name in OWN_QUEUES:
            with suppress(NotFound):
                waiting, consumers = await self._declarations.exact_counts(name)
                # RabbitMQ's count leaves out unacked batches, so a queue with a consumer may not be
                # empty. The exceptions are `EXPIRED` and `DUE`. Their consumers are running
                # servers, which forward batches at once.
                if waiting or (consumers and name not in (EXPIRED, DUE)):
                    return True
        return False
