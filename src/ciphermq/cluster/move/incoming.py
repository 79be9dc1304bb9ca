"""Receives queues and their messages into the cluster, when they are moved from a journal."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import Declarations
from ciphermq.cluster.engine.publishing.delays import DelayedBatches, next_queue
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.errors import Refused
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.broker.dedup import Dedup
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.broker.records import DedupRecord
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Sealed

_QUEUE: Final = "\x00"
"""A prefix that turns a queue's name into a made-up sender name. The publisher keeps each sender's
batches in order, so this keeps a moved queue's batches in order. No real client's name contains
this character.
"""
_DEFAULTS: Final = QueueSpec("")


class IncomingQueues:
    """Declares a journal's queues in the cluster, and publishes their batches to RabbitMQ."""

    def __init__(
        self,
        topology: ClusterTopology,
        declarations: Declarations,
        publisher: ConfirmedPublisher,
        delayed: DelayedBatches,
        published: Dedup,
        clock: BrokerClock,
    ) -> None:
        """Connect to the engine's other parts. `published` is the deduplication index."""
        self._topology = topology
        self._declarations = declarations
        self._publisher = publisher
        self._delayed = delayed
        self._published = published
        self._clock = clock
        self._count = 0
        self._cannot_fill_up: set[str] = set()
        """The queues in RabbitMQ that are known to have space for all messages that will be moved
        to them from the journal. Such a queue either has no limit, or was empty and has the same
        limits as the journal's queue.
        """

    def remember(self, published: Iterable[DedupRecord]) -> None:
        """Add the batches that the journal's engine has accepted to our deduplication index.

        A client that resends such a batch after the move then causes no duplicate.
        """
        for record in published:
            self._published.replay(record, 0)
        self._published.recovered(self._clock.steady())

    async def declare(
        self,
        queues: Iterable[QueueSpec],
        exchanges: Iterable[ExchangeSpec] = (),
        bindings: Iterable[Binding] = (),
    ) -> None:
        """Declare queues and exchanges with their owners, and bindings.

        Raises `PreconditionFailed` if anything exists here with another owner or other settings.
        """
        await self._topology.adopt(queues, exchanges, bindings)

    def trust(self, queue: str) -> None:
        """Record that a queue is known to have space for all the messages that move to it."""
        self._cannot_fill_up.add(queue)

    async def cannot_fill_up(self, spec: QueueSpec) -> bool:
        """Return whether a queue is certain to have space for all messages that move to it."""
        await self.capacity(spec, 1)
        return spec.name in self._cannot_fill_up

    async def capacity(self, spec: QueueSpec, most: int) -> int:
        """Return how many batches, up to `most`, may be published to a queue concurrently.

        A full queue refuses one batch and may accept the next a moment later, which would change
        their order. So batches that may not fit are published one at a time.
        """
        if spec.name in self._cannot_fill_up:
            return most
        few_bytes = spec.max_bytes != _DEFAULTS.max_bytes
        if few_bytes or spec.max_messages != _DEFAULTS.max_messages:
            try:
                waiting, _ = await self._declarations.exact_counts(spec.name)
            except Refused:
                return 1
            if waiting:
                return 1 if few_bytes else max(1, min(most, spec.max_messages - waiting))
        self._cannot_fill_up.add(spec.name)
        return most

    async def put(self, entry: QueueEntry, sealed: Sealed) -> None:
        """Publish a batch from the journal to the RabbitMQ queue of the same name.

        The batch keeps its delivery history, its due time and its remaining time to live. Raises
        the errors of `ConfirmedPublisher.publish`.
        """
        self._count += 1
        state, ends_ms, queue = messages.state_of(entry), entry.expires_ms, entry.queue.spec.name
        if (left_ms := entry.due_ms - self._clock.time_of_day()) > 0:
            state = msgspec.structs.replace(state, due_ms=entry.due_ms, backs_off=entry.backs_off)
            if next_queue(left_ms) is not None:
                await self._delayed.send(sealed, state, [queue])
                return
        await self._publisher.publish(
            sealed,
            messages.properties(
                state,
                f"{state.id}.moved.{self._count}",
                expires_in_ms=self._clock.left_until(ends_ms),
                copies=[],
                moved=True,
            ),
            exchange="",
            key=queue,
            sender=f"{_QUEUE}{queue}",
        )
