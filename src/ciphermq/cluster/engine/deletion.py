"""Deletes a queue only if it is empty or unused, which RabbitMQ can't do for a quorum queue.

A `QueueProbe` decides whether the queue is empty. A `DeletionFence` then tells all servers to stop
publishing to the queue. But they keep publishing until they hear of the fence. So a batch may
arrive between the decision and the deletion. The probe consumes from the queue until it is deleted,
and so receives such a batch. The queue is then declared again, the batch is put back, and the
client is told that the queue was not empty.

A message or dead letter that arrives in the milliseconds of the deletion can still be lost or
duplicated. And ``if_unused`` can miss a consumer whose server is disconnected from RabbitMQ, or has
briefly paused its reading.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from aiormq.abc import DeliveredMessage

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.topology_locks import TopologyLocks
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.browsing.probe import ExactCounts, QueueProbe
from ciphermq.cluster.engine.catalog_errors import available
from ciphermq.cluster.engine.declarations import Declarations
from ciphermq.cluster.engine.peers.fence import DeletionFence, DeletionOutcome
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.reading.lost_consumers import LostConsumers
from ciphermq.cluster.engine.reading.reader import QueueReaders
from ciphermq.cluster.engine.reading.reader_manager import ReaderManager
from ciphermq.cluster.engine.repair import TopologyRepair
from ciphermq.cluster.engine.tasks import EngineTasks
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.errors import NotFound, PreconditionFailed, QueueFull, Refused, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.queues import Queue
from ciphermq.server.engine.clock import BrokerClock

_RELEASE_TIMEOUT: Final = 3.0
"""Seconds that a deletion waits for the queue's consumers in RabbitMQ to end. The wait is needed
because a server keeps its RabbitMQ consumer for a second after its client's consumer has ended.
"""
_POLL_INTERVAL: Final = 0.1

_log = get_logger("engine")


class ConditionalDeletion:
    """Deletes queues with ``if_empty`` or ``if_unused``."""

    def __init__(
        self,
        topology: ClusterTopology,
        locks: TopologyLocks,
        declarations: Declarations,
        repair: TopologyRepair,
        fence: DeletionFence,
        readers: QueueReaders,
        lost: LostConsumers,
        manager: ReaderManager,
        publisher: ConfirmedPublisher,
        clock: BrokerClock,
        tasks: EngineTasks,
    ) -> None:
        self._topology = topology
        self._locks = locks
        self._declarations = declarations
        self._repair = repair
        self._fence = fence
        self._readers = readers
        self._lost = lost
        self._manager = manager
        self._publisher = publisher
        self._clock = clock
        self._tasks = tasks

    async def delete(self, queue: Queue, *, if_empty: bool, if_unused: bool) -> int:
        """Delete a queue; return how many batches were lost with it.

        Raises `PreconditionFailed` unless the conditions hold for certain. May also raise
        `NotFound` or `Unavailable`.
        """
        # Batches can arrive while the queue is being deleted, and must then be put back. Shield the
        # work from cancellation, so that a client's disconnection can't stop it between the
        # deletion and that step.
        return await self._tasks.shield(self._delete(queue, if_empty=if_empty, if_unused=if_unused))

    async def _delete(self, queue: Queue, *, if_empty: bool, if_unused: bool) -> int:
        name = queue.spec.name
        self._check_here(name, if_empty=if_empty, if_unused=if_unused)
        async with self._manager.without_readers(name):
            await self._wait_for_consumers(name, if_empty=if_empty)
            if if_empty:
                await self._delete_empty(queue, if_unused=if_unused)
                return 0
            return await self._topology.delete_queue(queue, partial(self._require_unused, name))

    async def _require_unused(self, name: str) -> None:
        consumers = (await self._declarations.exact_counts(name)).consumers
        if consumers:
            if not await self._lost.are_all_lost(name):
                raise _in_use(name, consumers)
            # Asking the servers takes seconds, in which a client may have started to consume.
            if (started := (await self._declarations.exact_counts(name)).consumers - consumers) > 0:
                raise _in_use(name, started)
        # Check again that no client of this server consumes the queue. This server has stopped
        # reading the queue for the deletion, so RabbitMQ's count would miss a client that has
        # started to consume here meanwhile.
        self._check_here(name, if_empty=False, if_unused=True)

    def _check_here(self, name: str, *, if_empty: bool, if_unused: bool) -> None:
        here = [reader.queue for reader in self._readers.of(name)]
        if if_empty and (held := sum(each.messages for each in here)):
            waiting, _ = self._declarations.recent_counts(name)
            raise _not_empty(name, held + waiting)
        if if_unused and (consumers := sum(len(each.consumers) for each in here)):
            raise PreconditionFailed(f"queue {name!r} has {consumers} consumers")

    async def _wait_for_consumers(self, name: str, *, if_empty: bool) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _RELEASE_TIMEOUT
        while loop.time() < deadline:
            waiting, consumers = await self._declarations.counts(name)
            if not consumers or (if_empty and waiting):
                return
            await asyncio.sleep(_POLL_INTERVAL)

    async def _delete_empty(self, queue: Queue, *, if_unused: bool) -> None:
        name = queue.spec.name
        late: list[DeliveredMessage] = []
        fence = AsyncExitStack()

        async def delete(spec: QueueSpec) -> None:
            async with self._declarations.probe(name) as probe:
                counts = await probe.counts()
                if counts.consumers and not counts.batches and await self._lost.are_all_lost(name):
                    raise _held_by_lost_node(name)
                _require_empty(name, counts, if_unused=if_unused)
                # Tell all servers to refuse batches for the queue only now that it has been found
                # empty. If we did that before the first check, senders would be disturbed even by a
                # deletion that is going to be refused.
                deletion = await fence.enter_async_context(self._fence.around(name))
                _require_empty(name, await probe.counts(), if_unused=if_unused)
                self._check_here(name, if_empty=True, if_unused=if_unused)
                deletion.outcome = DeletionOutcome.UNKNOWN
                await self._delete_and_collect_late(probe, name, late)
            if late:
                # Batches arrived during the deletion, so the queue was not empty. Declare it again
                # while we still hold the lock on its row. Otherwise another server could find it
                # missing and report it as lost.
                await self._declarations.queue(spec)
                raise _not_empty(name, len(late))
            deletion.outcome = DeletionOutcome.DELETED

        async with fence:
            try:
                found = await available(self._locks.remove_queue(name, delete))
            finally:
                if late:
                    await self._rescue(name, late)
            await self._topology.deleted(queue)
        if not found:
            raise NotFound(f"there is no queue {name!r}")

    async def _delete_and_collect_late(
        self, probe: QueueProbe, name: str, late: list[DeliveredMessage]
    ) -> None:
        """Delete a queue in RabbitMQ, and add to `late` any messages that arrived meanwhile."""
        try:
            await self._declarations.delete_queue(name)
            await probe.wait_for_deletion()
        finally:  # even if RabbitMQ didn't answer, it may have deleted the queue
            late += probe.received

    async def _rescue(self, name: str, late: list[DeliveredMessage]) -> None:
        """Republish the batches that RabbitMQ confirmed while the queue was being deleted."""
        until_done = self._tasks.until_done
        try:
            if await until_done(partial(self._repair.queue, name, rebind=True)):
                for message in late:
                    await until_done(partial(self._publish, name, message))
        except Refused as error:
            _log.error(
                "batches that came while a queue was being deleted are lost",
                queue=name,
                reason=str(error),
            )

    async def _publish(self, name: str, message: DeliveredMessage) -> None:
        found, message_id = message.header.properties, f"rescued.{secrets.token_hex(8)}"
        if (state := messages.read(found)) is None:
            properties = messages.foreign_properties(found, message_id)
        else:
            left_ms = self._clock.left_until(state.expires_ms) if state.dead is None else None
            properties = messages.properties(state, message_id, expires_in_ms=left_ms, copies=[])
        try:
            await self._publisher.publish(message.body, properties, exchange="", key=name)
        except QueueFull as error:  # retry until a receiver makes space
            raise Unavailable(str(error)) from error


def _require_empty(name: str, counts: ExactCounts, *, if_unused: bool) -> None:
    if counts.batches:
        raise _not_empty(name, counts.batches)
    if counts.consumers and if_unused:
        raise _in_use(name, counts.consumers)
    if counts.consumers:
        raise PreconditionFailed(
            f"queue {name!r} may hold unacknowledged messages: it has {counts.consumers} "
            "consumers, and RabbitMQ doesn't tell what they hold. Stop them first, or delete the "
            "queue without if_empty"
        )


def _held_by_lost_node(name: str) -> PreconditionFailed:
    # RabbitMQ doesn't requeue the batches that a cancelled consumer held when its node was lost.
    return PreconditionFailed(
        f"queue {name!r} may hold unacknowledged messages: it had consumers at a RabbitMQ node "
        "that is down, and RabbitMQ doesn't tell what they hold. Start or remove that node first, "
        "or delete the queue without if_empty"
    )


def _not_empty(name: str, batches: int) -> PreconditionFailed:
    return PreconditionFailed(f"queue {name!r} holds {batches} messages")


def _in_use(name: str, consumers: int) -> PreconditionFailed:
    return PreconditionFailed(
        f"queue {name!r} has {consumers} consumers; in a cluster, a client that holds "
        "unacknowledged messages counts as one"
    )
