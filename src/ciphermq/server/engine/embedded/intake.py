"""Takes queues and their messages over from another engine, into the journal."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.broker import Broker
from ciphermq.server.broker.history import DeliveryHistory
from ciphermq.server.broker.queues import StoredBatch
from ciphermq.server.engine.interface import Sealed


class MovedBatch(NamedTuple):
    """A batch in a queue of the other engine."""

    fields: tuple[int, str, str, int, int, int]
    """The batch's id, sender, routing key, message count, expiry and `packed` value, as in
    `StoredBatch`.
    """
    live: Bitmap
    """The messages that are still in the queue."""
    history: DeliveryHistory | None
    sealed: Sealed


class JournalIntake:
    """Takes over the queues, exchanges and messages of the engine that is being replaced."""

    def __init__(
        self,
        broker: Broker,
        copies: dict[int, int],
        *,
        synced: Callable[[], Awaitable[None]],
        fingerprint: Callable[[Sealed], bytes],
        now: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        """Create the intake.

        `copies` is `JournalStore.copies`, to which the intake adds the journal record of each batch
        that it stores. `wake` triggers deliveries.
        """
        self._broker = broker
        self._copies = copies
        self._synced = synced
        self._fingerprint = fingerprint
        self._now = now
        self._wake = wake

    async def declare(
        self,
        queues: Iterable[QueueSpec],
        exchanges: Iterable[ExchangeSpec] = (),
        bindings: Iterable[Binding] = (),
    ) -> None:
        """Declare queues and exchanges with their owners, and bindings.

        Raises `PreconditionFailed` if anything exists here with other settings.
        """
        topology = self._broker.topology
        for spec in queues:
            topology.adopt_queue(spec)
        for exchange in exchanges:
            topology.declare_exchange(exchange)
        for binding in bindings:
            topology.bind(binding)
        await self._synced()

    def has(self, queue: str) -> bool:
        """Whether there is a queue of that name."""
        return queue in self._broker.state.queues

    async def put(self, queue: str, batches: Sequence[MovedBatch]) -> None:
        """Store batches in a queue, in order; return when they are durable."""
        broker = self._broker
        target = broker.state.queue(queue)
        entries = []
        for batch in batches:
            lsn, entry = broker.take_in(target, *batch)
            self._copies[lsn] = entry.batch.seq
            self._remember(entry.batch, batch.sealed)
            entries.append(entry)
        await self._synced()
        now = self._now()
        for entry in entries:
            broker.taken_in(entry, now)
        self._wake()

    def hold_payload(self, queue: str) -> None:
        """Keep the large payload in `queue`, because its manifest has yet to move here.

        The manifest is the small message that consumers receive in place of the payload.
        """
        self._broker.state.payloads.hold(queue)

    def release_payload(self, queue: str) -> None:
        """Undo one `hold_payload`."""
        self._broker.state.payloads.release(queue)
        self._wake()

    def _remember(self, batch: StoredBatch, sealed: Sealed) -> None:
        """Remember a recent batch for deduplication, since its sender may still resend it."""
        state, now = self._broker.state, self._now()
        if state.times.of_day(now) - batch.published_ms > state.bounds.dedup_window_ms:
            return
        if state.dedup.find(batch.sender, batch.id) is None:
            mark = int.from_bytes(self._fingerprint(sealed), "big")
            state.dedup.add(batch.sender, batch.id, mark, 0, now)
