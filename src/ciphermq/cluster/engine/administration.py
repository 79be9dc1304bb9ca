"""Deletes, purges, peeks into and redrives a queue.

Some of a queue's batches wait in RabbitMQ, and others have been prefetched by this server. So each
operation has to cover both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from ciphermq._common.limits import MAX_PEEK
from ciphermq._common.shielding import shield
from ciphermq.cluster.engine.browsing.browser import QueueBrowser
from ciphermq.cluster.engine.declarations import Declarations
from ciphermq.cluster.engine.deletion import ConditionalDeletion
from ciphermq.cluster.engine.deliveries.delivered import DeliveredBatches
from ciphermq.cluster.engine.deliveries.returns import Returns
from ciphermq.cluster.engine.monitoring.backlog import Backlog
from ciphermq.cluster.engine.reading.reader import QueueReader, QueueReaders, ready_entries
from ciphermq.cluster.engine.reading.reader_manager import ReaderManager
from ciphermq.cluster.engine.repair import TopologyRepair
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.cluster.payloads.delivery import PayloadDelivery
from ciphermq.server.broker import Broker
from ciphermq.server.broker.dead_letters import RedriveCheck, dead_letter_bit
from ciphermq.server.broker.queues import Queue
from ciphermq.server.engine.arrivals import Arrivals
from ciphermq.server.engine.interface import Peeked
from ciphermq.server.engine.queue_state import peeked

_POLL_INTERVAL: Final = 0.05
_POLLS: Final = 20
"""How many times to check whether requeued batches are back in their queue. The wait is bounded
because another server's consumer may take them.
"""


class QueueAdministration:
    """Carries out operators' actions on whole queues."""

    def __init__(
        self,
        *,
        broker: Broker,
        store: DeliveredBatches,
        topology: ClusterTopology,
        declarations: Declarations,
        repair: TopologyRepair,
        readers: QueueReaders,
        manager: ReaderManager,
        returns: Returns,
        deletion: ConditionalDeletion,
        browser: QueueBrowser,
        payloads: PayloadDelivery,
        arrivals: Arrivals,
        backlog: Backlog,
        tasks: EngineTasks,
    ) -> None:
        self._broker = broker
        self._store = store
        self._topology = topology
        self._declarations = declarations
        self._repair = repair
        self._readers = readers
        self._manager = manager
        self._returns = returns
        self._deletion = deletion
        self._browser = browser
        self._payloads = payloads
        self._arrivals = arrivals
        self._backlog = backlog
        self._tasks = tasks

    async def delete_queue(
        self, name: str, *, if_empty: bool = False, if_unused: bool = False
    ) -> int:
        """Delete a queue for all servers; return how many messages were lost with it."""
        queue = await self.with_dead_letters(name)
        self._arrivals.require(name)
        if if_empty or if_unused:
            await self._repair.queue(name)
            lost = await self._deletion.delete(queue, if_empty=if_empty, if_unused=if_unused)
        else:
            here = sum(reader.queue.messages for reader in self._readers.of(name))
            lost = here + await self._topology.delete_queue(queue)
        self._payloads.clean_soon()
        return lost

    async def purge(self, queue: str) -> int:
        """Remove a queue's waiting messages, and return their number.

        A batch that waits in RabbitMQ counts as one message.
        """
        await self._repaired(queue)
        self._arrivals.require(queue)
        # During a requeue, batches are neither in the reader's queue nor ready in RabbitMQ. They
        # may also go to another reader, so let all requeues end before purging any reader.
        await self._manager.wait_for_requeues(queue)
        here = sum(self._broker.purge(reader.key) for reader in self._readers.of(queue))
        async with self._browser.changing(queue):
            if await self._payloads.has_manifest(queue):
                waiting, _ = await self._declarations.exact_counts(queue)
                there = await self._browser.purge(queue, waiting, self._payloads.purged)
            else:
                there = await self._declarations.purge(queue)
        self._backlog.emptied(queue)
        await self._declarations.recount(queue)
        return here + there

    async def peek(self, queue: str, *, batches: int, offset: int = 0) -> list[Peeked]:
        """Return the oldest batches: first those at this server, then those in RabbitMQ."""
        found = await self._repaired(queue)
        held = [
            entry
            for reader in self._readers.of(queue)
            for entry in reader.queue.oldest(offset + batches)
        ]
        here = [
            peeked(entry, self._store.fresh(entry.batch.seq))
            for entry in held[offset : offset + batches]
        ]
        left = min(batches, MAX_PEEK) - len(here)
        if left <= 0:
            return here
        return here + await self._tasks.shield(
            self._browser.peek(found, left, max(0, offset - len(held)))
        )

    async def redrive(
        self, queue: str, *, messages: int | None = None, check: RedriveCheck | None = None
    ) -> int:
        """Move dead letters back to their original queues; return how many messages."""
        return await self._change(queue, partial(self._browser.redrive, most=messages, check=check))

    async def read_dead(self, queue: str, broker_id: int) -> tuple[Peeked, bytes]:
        """Return the batch that contains the dead letter `broker_id`."""
        found = await self._repaired(queue)
        self._arrivals.require(queue)
        for reader in self._readers.of(queue):
            for entry in reader.queue.dead_entries(broker_id):
                sealed = self._store.fresh(entry.batch.seq)
                waits = dead_letter_bit(entry, broker_id) & ~reader.queue.unacked_in(entry)
                if waits and sealed is not None:
                    return peeked(entry, sealed), bytes(sealed)
        return await self._tasks.shield(self._browser.read_dead(found, broker_id))

    async def redrive_dead(self, queue: str, broker_id: int, check: RedriveCheck | None) -> None:
        """Move one dead letter back to its original queue."""
        await self._change(queue, lambda found: self._browser.redrive_dead(found, broker_id, check))

    async def drop_dead(self, queue: str, broker_id: int) -> None:
        """Delete one dead letter."""
        purged = self._payloads.purged
        await self._change(queue, lambda found: self._browser.drop_dead(found, broker_id, purged))

    async def _change[T](self, name: str, work: Callable[[Queue], Awaitable[T]]) -> T:
        """Await `work` while the queue is locked, and its prefetched batches are in RabbitMQ."""
        queue = await self._repaired(name)
        self._arrivals.require(name)

        async def change() -> T:
            async with self._browser.changing(name), AsyncExitStack() as stack:
                for reader in self._readers.of(name):
                    if self._manager.has_prefetched(reader):
                        hold = self._manager.holding_still(reader, best_effort=True)
                        await stack.enter_async_context(hold)
                        await self._requeue_prefetched(reader)
                return await work(queue)

        return await self._tasks.shield(change())

    async def _requeue_prefetched(self, reader: QueueReader) -> None:
        """Requeue a stopped reader's undelivered batches, and wait until RabbitMQ has them."""
        waiting, _ = await self._declarations.counts(reader.name)
        expected = waiting + len(ready_entries(reader.queue))
        await self._returns.requeue_ready(reader)
        for _ in range(_POLLS):
            if (await self._declarations.counts(reader.name))[0] >= expected:
                return
            await asyncio.sleep(_POLL_INTERVAL)

    async def with_dead_letters(self, name: str) -> Queue:
        """Return a queue, after publishing its dead letters that still wait in this server."""
        self._tasks.require_running()
        queue = await self._topology.find(name)
        await asyncio.gather(*map(shield, self._returns.publish_waiting(queue)))
        return queue

    async def _repaired(self, name: str) -> Queue:
        """Call `with_dead_letters`, declare the queue if RabbitMQ has lost it, and return it."""
        await self.with_dead_letters(name)
        await self._repair.queue(name)
        return self._broker.state.queue(name)
