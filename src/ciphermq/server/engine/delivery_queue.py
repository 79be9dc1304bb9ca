"""Passes one consumer's deliveries to its connection, in order, as their bytes are loaded.

A delivery whose bytes are in memory is sent at once. If bytes must be read from disk, all later
deliveries wait for them, to keep the order. The read-ahead is limited; above the limit the consumer
counts as not writable, and the broker delivers to others.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from ciphermq._common import limits
from ciphermq.errors import PayloadDamaged, Unavailable
from ciphermq.server.broker.merging import first_reason
from ciphermq.server.broker.queues import StoredBatch, Unacked
from ciphermq.server.engine.interface import Delivery, EngineSink, Sealed

READ_AHEAD: Final = 2 * limits.MIB  # limit
"""Maximum bytes that are being read from disk for one consumer: a few large batches, or a thousand
small ones.
"""

Result = Sealed | PayloadDamaged | Unavailable
"""A batch's bytes, or the error if they are damaged or the engine is stopping."""
Callback = Callable[[Result], None]


class PayloadSource(Protocol):
    """Provides the sealed bytes of batches, from memory or from disk."""

    def fresh(self, seq: int) -> Sealed | None:
        """Return a batch's bytes if they are in memory."""

    def load(self, batch: StoredBatch) -> asyncio.Future[Sealed]:
        """Return a batch's bytes from memory or disk; raise `PayloadDamaged` if that fails."""

    def read(self, batch: StoredBatch, callback: Callback) -> None:
        """Read a batch from disk; the callback is called later, on the event loop."""


class _Slot:
    """A delivery that waits to be sent, and its bytes once they are read."""

    __slots__ = ("held", "result")

    def __init__(self, held: Unacked, result: Result | None) -> None:
        self.held = held
        self.result = result


class DeliveryQueue:
    """A consumer's deliveries, queued while their batches are read from disk.

    This class implements the broker's `ConsumerSink`.
    """

    def __init__(
        self,
        sink: EngineSink,
        payloads: PayloadSource,
        *,
        on_delivered: Callable[[Unacked], None],
        on_damaged: Callable[[Unacked, PayloadDamaged], None],
        on_writable: Callable[[object], None],
    ) -> None:
        self.sink = sink
        self._payloads = payloads
        self._on_delivered = on_delivered
        self._on_damaged = on_damaged
        self._on_writable = on_writable
        self._waiting: deque[_Slot] = deque()
        self._ahead = 0

    @property
    def owner(self) -> object:
        """The connection."""
        return self.sink.owner

    @property
    def writable(self) -> bool:
        """Whether the connection can take more, and the read-ahead is below its limit."""
        return self._ahead < READ_AHEAD and self.sink.writable

    @property
    def reading(self) -> bool:
        """Whether any deliveries still wait for bytes from disk. They have already used credit."""
        return bool(self._waiting)

    def push(self, held: Unacked) -> None:
        """Add the next delivery, and send it at once if its bytes are in memory."""
        batch = held.entry.batch
        sealed = self._payloads.fresh(batch.seq)
        if sealed is not None and not self._waiting:
            self._deliver(held, sealed)
            return
        slot = _Slot(held, sealed)
        self._waiting.append(slot)
        self._ahead += batch.size
        if sealed is None:
            self._payloads.read(batch, lambda result: self._arrived(slot, result))

    def _arrived(self, slot: _Slot, result: Result) -> None:
        slot.result = result
        waiting = self._waiting
        full = self._ahead >= READ_AHEAD
        while waiting and waiting[0].result is not None:
            first = waiting.popleft()
            self._ahead -= first.held.entry.batch.size
            # The delivery may have timed out or been requeued while its bytes were read.
            if not first.held.bits:
                continue
            if isinstance(first.result, PayloadDamaged):
                self._on_damaged(first.held, first.result)
            elif not isinstance(first.result, Unavailable | None):
                self._deliver(first.held, first.result)
        if full and self._ahead < READ_AHEAD:
            self._on_writable(self.sink.owner)

    def _deliver(self, held: Unacked, sealed: Sealed) -> None:
        self._on_delivered(held)
        self.sink.deliver(delivery_of(held, sealed))

    def close(self) -> list[Unacked]:
        """Empty the queue because its consumer has ended; return the deliveries not yet sent."""
        waiting, self._waiting = self._waiting, deque()
        self._ahead = 0
        return [slot.held for slot in waiting if slot.held.bits]


def delivery_of(held: Unacked, sealed: Sealed) -> Delivery:
    """Convert the broker's `Unacked` into the `Delivery` that the server sends."""
    entry = held.entry
    batch = entry.batch
    dead = entry.history.dead if entry.history else None
    if dead is not None and dead.parts:
        dead, _ = first_reason(dead, held.bits)
    return Delivery(
        held.consumer.number if held.consumer else 0,
        held.tag,
        entry.queue.spec.name,
        held.bits,
        batch.count,
        held.redeliveries,
        held.redelivered,
        batch.batch_id,
        batch.sender,
        batch.published_ms,
        sealed,
        dead,
    )
