"""Gets deliveries from the broker, loads their bytes, and passes them to the connections.

Any event that might make a delivery possible (records became durable, a consumer has credit again,
a timer is due) only *wakes* the dispatch. Once in an iteration of the event loop, the dispatch then
asks the broker for a limited number of deliveries, and sets one timer to the broker's next
deadline.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import PayloadDamaged, Superseded, Unavailable
from ciphermq.server.broker import Broker
from ciphermq.server.broker.merging import first_reason
from ciphermq.server.broker.message_kinds import MessageKind
from ciphermq.server.broker.queues import Consumer, StoredBatch, Unacked
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Delivery, EngineSink, Sealed

READ_AHEAD: Final = 2 * limits.MIB  # limit
"""Payloads that are being read for one consumer: a few large batches, or a thousand small ones."""


_MOST_DELIVERIES: Final = 256
"""Deliveries made before the event loop gets to run other tasks."""

Result = Sealed | PayloadDamaged | Unavailable
"""The bytes, or why there are none: they are damaged, or the engine is stopping."""
Callback = Callable[[Result], None]
Event = Callable[[str, bytes, int, int], None]
"""What `Engine.on_event` calls."""

_log = get_logger("engine")


class EngineStore(Protocol):
    """What the dispatch needs to know of the engine's storage."""

    @property
    def failure(self) -> Exception | None:
        """Why nothing can be stored any more; None while it can."""

    @property
    def events(self) -> list[Event]:
        """Who is told of deliveries."""

    def emit(self, event: str, batch_id: bytes, messages: int) -> None:
        """Tell them."""


class PayloadSource(Protocol):
    """The sealed bytes of batches."""

    def fresh(self, seq: int) -> Sealed | None:
        """Return a batch's bytes if they are in memory."""

    def load(self, batch: StoredBatch) -> asyncio.Future[Sealed]:
        """Return a batch's bytes from memory or disk; raise `PayloadDamaged` if that fails."""

    def read(self, batch: StoredBatch, callback: Callback) -> None:
        """Read a batch from disk; the callback is called later, on the event loop."""


class Dispatch:
    """Delivers to consumers and fetches, and runs the broker's timers."""

    def __init__(
        self,
        broker: Broker,
        store: EngineStore,
        payloads: PayloadSource,
        loop: asyncio.AbstractEventLoop,
        clock: BrokerClock,
    ) -> None:
        self._broker = broker
        self._store = store
        self._payloads = payloads
        self._loop = loop
        self._broker_clock = clock
        self._clock = clock.steady
        self._awake = False
        self._stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0
        self.delivered = 0
        """Messages delivered since the start."""
        self.redelivered = 0
        """How many of these may have been delivered before."""
        self.damaged = 0
        """Deliveries that failed because their bytes were damaged."""
        clock.on_change(self._follow_clock)
        self._set_times()

    def stop(self) -> None:
        """Stop delivering, and stop the timer."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    # --- running ------------------------------------------------------------------------------

    def _set_times(self) -> None:
        self._broker.set_times(self._broker_clock.times(), self._clock())

    def _follow_clock(self) -> None:
        """Tell the broker of a jump, and set the timer again: it has missed a suspension, too."""
        self._set_times()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.wake()

    def wake(self) -> None:
        """Schedule one run, because something may be ready or a deadline nearer."""
        if not self._awake:
            self._awake = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._awake = False
        # After a failure of the journal no ack could be recorded, so nothing is delivered.
        if self._stopped or self._store.failure is not None:
            return
        try:
            if self._broker.state.busy:
                self._deliver_ready()
        except Unavailable:
            # The journal has just failed, and reports that itself.
            return
        at_ms = self._broker.next_deadline()
        if at_ms is not None and (self._timer is None or at_ms < self._timer_at):
            self._set_timer(at_ms)

    def _deliver_ready(self) -> None:
        broker, now = self._broker, self._clock()
        for _ in range(_MOST_DELIVERIES):
            queue = broker.assignment.next_busy()
            if queue is None:
                return
            held = broker.assignment.next_delivery(queue, now)
            if held is not None and held.consumer is not None:
                outgoing = held.consumer.sink
                if isinstance(outgoing, DeliveryQueue):
                    outgoing.push(held)
        self.wake()

    def _set_timer(self, at_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at_ms
        seconds = max(0, at_ms - self._clock()) / 1000
        self._timer = self._loop.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._stopped or self._store.failure is not None:
            return
        try:
            self._broker.sweep(self._clock())
        except Unavailable:
            return
        self.wake()

    # --- consumers ----------------------------------------------------------------------------

    def consume(
        self,
        queue: str,
        *,
        client: str,
        name: str,
        credit: int,
        sink: EngineSink,
        instance: str,
        shares: bool,
        kind: MessageKind | None,
    ) -> int:
        """Start a consumer and cancel those that it supersedes; return its number."""
        outgoing = DeliveryQueue(
            sink,
            self._payloads,
            on_delivered=self._note_delivered,
            on_damaged=self._set_aside,
            on_writable=self.resume,
        )
        consumer, ghosts = self._broker.consume(
            queue,
            client=client,
            consumer_name=name,
            credit=credit,
            sink=outgoing,
            now=self._clock(),
            instance=instance,
            shares=shares,
            kind=kind,
        )
        for ghost in ghosts:
            reason = f"a newer consumer named {name!r} of {client!r} has replaced this one"
            self.notify_ended(ghost, reason, Superseded.code)
        self.wake()
        return consumer.number

    def notify_ended(self, consumer: Consumer, reason: str, code: str) -> None:
        """Notify a consumer that the broker has ended it.

        The notice is sent later, since the consumer may be the caller.
        """
        outgoing = consumer.sink
        if isinstance(outgoing, DeliveryQueue):
            outgoing.close()
            self._loop.call_soon(outgoing.sink.cancelled, consumer.number, reason, code)

    def resume(self, owner: object) -> None:
        """Deliver to the owner's consumers again, because they may take more."""
        self._broker.resume(owner)
        self.wake()

    def cancel(self, number: int, *, release: bool) -> None:
        """End a consumer. Deliveries that were not sent yet become ready again."""
        now = self._clock()
        outgoing = self._broker.cancel(number, release=release, now=now)
        if isinstance(outgoing, DeliveryQueue):
            for held in outgoing.close():
                self._broker.return_undelivered(held, now)
        self.wake()

    # --- deliveries ---------------------------------------------------------------------------

    async def fetch(
        self, queue: str, *, owner: object, messages: int, kind: MessageKind | None
    ) -> list[Delivery]:
        """Return the oldest batches, with their bytes, until they hold `messages`."""
        found: list[Delivery] = []
        while messages > 0:
            given = self._broker.assignment.fetch(
                queue, owner=owner, messages=messages, now=self._clock(), kind=kind
            )
            self.wake()
            loading = [self._payloads.load(held.entry.batch) for held in given]
            for held, future in zip(given, loading, strict=True):
                try:
                    sealed = await future
                except PayloadDamaged as error:
                    if held.bits:
                        self._set_aside(held, error)
                    continue
                # The connection may have ended while the bytes were read.
                if held.bits:
                    messages -= held.bits.bit_count()
                    self._note_delivered(held)
                    found.append(delivery_of(held, sealed))
            if not given:
                break
        return found

    def _note_delivered(self, held: Unacked) -> None:
        messages = held.bits.bit_count()
        self.delivered += messages
        if held.redelivered:
            self.redelivered += messages
        if self._store.events:
            self._store.emit("delivered", held.entry.batch.batch_id, messages)

    def _set_aside(self, held: Unacked, error: PayloadDamaged) -> None:
        batch = held.entry.batch
        self.damaged += 1
        _log.error(
            "a stored batch is damaged and set aside",
            batch_id=batch.batch_id,
            sender=batch.sender,
            queue=held.entry.queue.spec.name,
            error=str(error),
        )
        self._broker.damaged(held, str(error), self._clock())
        self.wake()


# A delivery whose bytes are in memory is sent at once. If bytes must be read from disk, all later
# deliveries wait for them, to keep the order. How much is read ahead is limited; above the limit
# the consumer counts as not writable, and the broker delivers to others.


class _Slot:
    """A delivery that waits to be sent, and its bytes once they are read."""

    __slots__ = ("held", "result")

    def __init__(self, held: Unacked, result: Result | None) -> None:
        self.held = held
        self.result = result


class DeliveryQueue:
    """A consumer's deliveries whose bytes are being read; the broker's `ConsumerSink`."""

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
        """Whether the connection takes more, and not too much is being read for it."""
        return self._ahead < READ_AHEAD and self.sink.writable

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
            # It may have been taken back while its bytes were read.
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
        """End the queue with its consumer; return the deliveries that were not sent."""
        waiting, self._waiting = self._waiting, deque()
        self._ahead = 0
        return [slot.held for slot in waiting if slot.held.bits]


def delivery_of(held: Unacked, sealed: Sealed) -> Delivery:
    """Return the delivery in the form that the server gets."""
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
