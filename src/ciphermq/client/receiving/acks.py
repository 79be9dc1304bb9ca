"""The ack state of delivered batches, and how acks reach the Inbox and the broker.

One ack frame for each message, and one Inbox commit with its disk write, would be expensive. So
acks are collected and flushed together: when enough batches are done, when the receiver is idle,
and at least every `limits.ACK_INTERVAL`.

The order matters: the Inbox commits "done" before the broker gets the ack. After a crash between
the two, the messages are redelivered and the Inbox knows them. In the other order they would be
lost.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from ciphermq.client.receiving.seen_numbers import Sighting
from ciphermq.protocol import retry_policy, spans
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.message import Payload
from ciphermq.protocol.topology import DeadInfo

_FLUSHED_TOGETHER: Final = 8
"""Finished batches for one commit of the Inbox: every commit costs one disk sync."""
_RUNS_AS_ONE: Final = 16
"""The most runs of one batch that count as one finished batch."""


class DeliveryHolder(Protocol):
    """Keeps the batch until it is settled: the broker, or an Inbox that stores payloads."""

    @property
    def lost(self) -> bool:
        """Whether the batch will be redelivered, however this delivery is settled."""

    def ack(self, bits: Bitmap) -> None:
        """Ack these messages.

        Messages that are already settled, or lost with their connection, are no error.
        """

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        """Redeliver these messages later (`requeue`), or dead-letter them with the reason."""

    def requeue_later(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """Redeliver these messages after `delay` seconds; None: after the usual time.

        Without `tried`, no delivery attempt is counted.
        """

    def release(self, bits: Bitmap) -> None:
        """The receiver is stopping: requeue these messages without counting a delivery attempt."""


class RunDelivery:
    """Settles a run's messages in the batch that carries them (a `DeliveryHolder`)."""

    __slots__ = ("start", "whole")

    def __init__(self, delivery: DeliveryHolder, start: int) -> None:
        self.whole = delivery
        self.start = start

    @property
    def lost(self) -> bool:
        """See `DeliveryHolder.lost`."""
        return self.whole.lost

    def ack(self, bits: Bitmap) -> None:
        """See `DeliveryHolder.ack`."""
        self.whole.ack(bits << self.start)

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        """See `DeliveryHolder.nack`."""
        self.whole.nack(bits << self.start, requeue=requeue, reason=reason, detail=detail)

    def requeue_later(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """See `DeliveryHolder.requeue_later`."""
        self.whole.requeue_later(bits << self.start, delay=delay, tried=tried)

    def release(self, bits: Bitmap) -> None:
        """See `DeliveryHolder.release`."""
        self.whole.release(bits << self.start)


BatchKey = tuple[str, str | None, bytes]
"""A batch's queue, sender and id."""

Answer = Callable[[str, str, Payload, Mapping[str, str] | None, str | None, bytes | None], Any]
"""Sends a reply: to that client, for its request of that number, with headers, content type and
perhaps a batch id. An asynchronous client returns an awaitable."""


class AckStore(Protocol):
    """Remembers done messages across crashes: `Inbox`."""

    def finish(self, done: Sequence[tuple[BatchAcks, Bitmap]]) -> None:
        """Commit together that these messages are done."""


class NumberListener(Protocol):
    """Learns which messages of watched streams are settled: `GapWatch`. Any thread may call it."""

    def acked(self, origin: DeliveryInfo, bits: Bitmap, *, stored: bool) -> None:
        """These messages are acked. `stored`: an Inbox has their numbers."""

    def returning(
        self, origin: DeliveryInfo, bits: Bitmap, send: Callable[[], None], *, block: bool = True
    ) -> None:
        """These messages have failed. Store their numbers, and then `send` the nack.

        Without `block`, a write that this thread would have to make is left to the next check.
        """


OnSettled = Callable[["DeliveryInfo", Bitmap, bool], None]
"""Is told of messages whose sender wants a receipt: that the Inbox has committed them as done, or
(True) that they were rejected. Any thread may call it."""


RetryInPlace = Callable[["BatchAcks", Bitmap, float | None, bool], bool]
"""Is offered each requeue, with its delay and whether it counts as an attempt. True: it retries
the messages itself, so they stay unacked at the broker."""


class BatchAcks:
    """The state of one delivered batch's messages: open, acked, flushed."""

    __slots__ = (
        "_flusher",
        "acked",
        "answered",
        "committed",
        "delivery",
        "in_transaction",
        "nacked",
        "open",
        "origin",
        "timed_out",
        "unshared",
    )

    def __init__(
        self, origin: DeliveryInfo, live: Bitmap, delivery: DeliveryHolder, flusher: AckFlusher
    ) -> None:
        self.origin = origin
        self.open = live
        """Messages that the application has not settled."""
        self.acked: Bitmap = 0
        """Acked by the application, and not flushed."""
        self.answered: Bitmap = 0
        """Messages whose receipts have gone ahead of their acks."""
        self.committed: Bitmap = 0
        """Messages that the Inbox has recorded as done."""
        self.in_transaction: Bitmap = 0
        """Messages whose effect is being written. Their acks stand or fall with that commit."""
        self.nacked: Bitmap = 0
        """Messages that the application has nacked, released or rejected."""
        self.timed_out: Bitmap = 0
        """Messages whose handlers have timed out, so that no transaction may complete them."""
        self.unshared: Bitmap = 0
        """Messages whose shared transaction has failed, so that each needs its own."""
        self.delivery = delivery
        self._flusher = flusher
        flusher.hold(self)

    @property
    def memory(self) -> AckStore | None:
        """The Inbox that the batch came through, if any."""
        return self._flusher.memory

    @property
    def answer(self) -> Answer | None:
        """Sends the replies to its messages."""
        return self._flusher.answer

    def ack(self, bits: Bitmap) -> None:
        """The application has acked these messages."""
        with self._flusher.lock:
            bits &= self.open
            if bits:
                self.open ^= bits
                self.acked |= bits
                self._flusher.note(self)

    def nack(
        self,
        bits: Bitmap,
        *,
        requeue: bool,
        reason: str = "",
        detail: str = "",
        receipt: bool = True,
    ) -> None:
        """The application could not handle these messages now, or (not `requeue`) never will.

        Messages whose effect is already committed are acked: otherwise they would be handled twice.
        """
        with self._flusher.lock:
            self.ack(bits & self.committed)
            bits &= self.open
            if bits:
                self.open ^= bits
                self.nacked |= bits
                nack = self.delivery.nack
                send = partial(nack, bits, requeue=requeue, reason=reason, detail=detail)
                if requeue:
                    self._requeue(bits, send, None, tried=True)
                else:
                    self._fail(bits, send)
                    if receipt:
                        self._flusher.receipt(self.origin, bits, rejected=True)
                self._flusher.note(self)

    def _requeue(
        self,
        bits: Bitmap,
        send: Callable[[], None],
        delay: float | None,
        *,
        tried: bool,
        block: bool = True,
    ) -> None:
        retry = self._flusher.retry_in_place
        if retry is not None and retry(self, bits, delay, tried):
            return
        if tried:
            self._fail(bits, send, block=block)
        else:
            send()

    def redelivery(self, bits: Bitmap) -> BatchAcks:
        """A new state for messages that are retried in place. The last attempt can't end them."""
        origin = msgspec.structs.replace(
            self.origin, redelivered=True, redeliveries=self.origin.redeliveries + 1
        )
        return BatchAcks(origin, bits, self.delivery, self._flusher)

    def _fail(self, bits: Bitmap, send: Callable[[], None], *, block: bool = True) -> None:
        numbers = self._flusher.numbers
        if numbers is None or self.origin.sighting is None:
            send()
        else:
            numbers.returning(self.origin, bits, send, block=block)

    def requeue_later(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """The application wants these messages again after `delay` seconds; None: after the usual
        time.
        """
        if delay is None and tried:
            self.nack(bits, requeue=True)
            return
        with self._flusher.lock:
            self.ack(bits & self.committed)
            bits &= self.open
            if bits:
                self.open ^= bits
                self.nacked |= bits
                send = partial(self.delivery.requeue_later, bits, delay=delay, tried=tried)
                self._requeue(bits, send, delay, tried=tried)
                self._flusher.note(self)

    def take_away(self, bits: Bitmap, *, tried: bool) -> None:
        """Requeue these messages in place of the application, or ack them if they are committed.

        The caller has the lock. This never waits for the Inbox, which a handler may be using.
        """
        early = bits & self.acked & self.in_transaction & ~self.committed
        bits = bits & self.open | early
        self.open &= ~bits
        self.acked = self.acked & ~early | bits & self.committed
        bits &= ~self.committed
        if bits:
            send = partial(self.delivery.requeue_later, bits, delay=None, tried=tried)
            self._requeue(bits, send, None, tried=tried, block=False)
        self._flusher.taken_away(self)

    def begin_transaction(self, bits: Bitmap) -> Bitmap:
        """A transaction of the Inbox begins. Returns the messages for `end_transaction`."""
        with self._flusher.lock:
            bits &= self.open
            self.in_transaction |= bits
            return bits

    def end_transaction(self, bits: Bitmap) -> None:
        """It has ended. Acks from inside it are sent, or taken back unless they are `committed`."""
        with self._flusher.lock:
            self.in_transaction &= ~bits
            if early := bits & self.acked:
                undone = early & ~self.committed
                self.acked ^= undone
                self.open |= undone
                self._flusher.transaction_ended(self)

    def forget(self, bits: Bitmap) -> None:
        """Another receiver that shares the Inbox has done these messages."""
        if not bits:
            return
        with self._flusher.lock:
            self.committed |= bits
            self._flusher.note_duplicate(self.origin, bits)
            self.ack(bits)

    def drop(self, bits: Bitmap) -> None:
        """The application has not got these messages, and they will be redelivered."""
        with self._flusher.lock:
            self.open &= ~bits
            self._flusher.note(self)

    def release(self) -> None:
        """This receiver will not settle the open messages."""
        with self._flusher.lock:
            bits, self.open = self.open, 0
            if bits:
                self.delivery.release(bits)


class AckFlusher:
    """Collects the acks of one receiver, and flushes them to the Inbox, then to the broker.

    It has no clock: its owner calls `flush` in time while acks are `unflushed`.
    """

    def __init__(
        self,
        memory: AckStore | None = None,
        on_unflushed: Callable[[], None] | None = None,
        answer: Answer | None = None,
        on_done: Callable[[int], None] | None = None,
        *,
        numbers: NumberListener | None = None,
        on_settled: OnSettled | None = None,
        commit_later: Callable[[], None] | None = None,
    ) -> None:
        """`on_unflushed` is called when the first ack waits to be flushed.

        `on_done` is called with the number of messages that are done and only wait for the Inbox's
        commit. It is called when another batch is done, and with the remaining number before the
        broker gets the acks.

        `commit_later` takes the place of the Inbox's commit in `flush`, which must not wait then.
        """
        self.lock = threading.RLock()
        """Held during every change: several threads may settle a receiver's messages."""
        self.memory = memory
        self.answer = answer
        self.numbers = numbers
        self.retry_in_place: RetryInPlace | None = None
        self._on_settled = on_settled
        self._commit_later = commit_later
        self._on_unflushed = on_unflushed or (lambda: None)
        self._on_done = on_done or (lambda _: None)
        # Without an Inbox there is no reason to wait: the broker's connection collects acks by
        # itself.
        self._enough = 1 if memory is None else _FLUSHED_TOGETHER
        self._held: dict[int, BatchAcks] = {}
        self._by_batch: defaultdict[BatchKey, list[BatchAcks]] = defaultdict(list)
        self._unflushed: dict[int, BatchAcks] = {}
        self._finished = 0.0
        self._reported = 0

    @property
    def unflushed(self) -> bool:
        """Whether acks wait to be flushed."""
        return bool(self._unflushed)

    @property
    def held(self) -> list[BatchAcks]:
        """Batches that are not settled and flushed, oldest first."""
        return list(self._held.values())

    def hold(self, settling: BatchAcks) -> None:
        """The receiver has got this batch."""
        self._held[id(settling)] = settling
        if self.memory is not None:
            self._by_batch[_batch_of(settling.origin)].append(settling)

    def unacked(self, origin: DeliveryInfo) -> Bitmap:
        """Unsettled messages of that batch from another delivery, which the Inbox does not know as
        done. Deliveries whose connection has ended don't count."""
        bits = 0
        for settling in self._by_batch.get(_batch_of(origin), ()):
            if not settling.delivery.lost:
                bits |= settling.open | settling.acked
        return bits

    def settle_twins(self, origin: DeliveryInfo, bits: Bitmap, delivery: DeliveryHolder) -> None:
        """Settle the second copies of `unacked` messages.

        They are requeued, and never acked: the broker may have taken the first delivery back, or
        that one may still be rejected and purged. Once it is done, the Inbox filters the copies.
        """
        if origin.receipts or self.retry_in_place is not None:
            # A slow handler, or its retries, must not use up the attempts of the copies.
            delay = retry_policy.backoff(origin.redeliveries + 1)
            delivery.requeue_later(bits, delay=delay, tried=False)
        else:
            delivery.nack(bits, requeue=True, reason="", detail="")

    def has_unflushed(self, origin: DeliveryInfo, bits: Bitmap) -> bool:
        """Whether the ack of one of these messages waits for the Inbox's commit."""
        return any(each.acked & bits for each in self._by_batch.get(_batch_of(origin), ()))

    def holds_another(self, origin: DeliveryInfo) -> bool:
        """Whether the receiver has another batch to which the sender has given the same id."""
        held = self._by_batch.get(_batch_of(origin), ())
        return any(each.origin.digest != origin.digest for each in held)

    def duplicate(self, origin: DeliveryInfo, bits: Bitmap) -> None:
        """These messages have arrived again, and the Inbox knows them as done."""
        self.receipt(origin, bits, rejected=False)
        self.note_duplicate(origin, bits)

    def note_duplicate(self, origin: DeliveryInfo, bits: Bitmap) -> None:
        """Have the numbers stored that these duplicates have come with."""
        if origin.sighting is not None and self.numbers is not None:
            # An Outbox that was restored from a backup gives them other numbers.
            self.numbers.acked(origin, bits, stored=False)

    def receipt(self, origin: DeliveryInfo, bits: Bitmap, *, rejected: bool) -> None:
        """Have a receipt sent, if one is owed. Without an Inbox, none would be true."""
        if origin.receipts and bits and self.memory is not None and self._on_settled is not None:
            self._on_settled(origin, bits, rejected)

    def _let_go(self, settling: BatchAcks) -> None:
        if self._held.pop(id(settling), None) is None or self.memory is None:
            return
        batch = _batch_of(settling.origin)
        self._by_batch[batch].remove(settling)
        if not self._by_batch[batch]:
            del self._by_batch[batch]

    def note(self, settling: BatchAcks) -> None:
        """Messages of `settling` have been settled."""
        share = 1.0
        if not settling.open:
            origin = settling.origin
            share = 1 if origin.carrier is None else origin.count / origin.carrier.count
            self._finished += max(share, 1 / _RUNS_AS_ONE)
        if settling.acked:
            if settling.committed and settling.origin.receipts:
                self._answer(settling)
            begins = not self._unflushed
            self._unflushed[id(settling)] = settling
            # SQLite can't commit other acks inside the application's transaction.
            must_wait = settling.in_transaction and self.memory is not None
            if self._finished >= self._enough and not must_wait:
                self.flush()
                return
            if begins:
                self._on_unflushed()
            # A report for each small run would take quadratic time.
            is_due = share > 1 / _RUNS_AS_ONE or not len(self._unflushed) % _RUNS_AS_ONE
            if is_due and not settling.open:
                self._report_done(sum(each.acked.bit_count() for each in self._unflushed.values()))
        elif not settling.open:
            self._let_go(settling)

    def _answer(self, settling: BatchAcks) -> None:
        """An ack may wait behind other messages' calls. A receipt must not: a key may need it."""
        bits = settling.acked & settling.committed & ~settling.answered
        settling.answered |= bits
        self.receipt(settling.origin, bits, rejected=False)

    def _report_done(self, count: int) -> None:
        if count != self._reported:  # a report may wake another thread
            self._reported = count
            self._on_done(count)

    def taken_away(self, settling: BatchAcks) -> None:
        """Messages of `settling` have been settled where the Inbox can't be written."""
        if settling.acked:
            self._unflushed[id(settling)] = settling
            self.flush_committed()
        else:
            self._unflushed.pop(id(settling), None)
            if not settling.open:
                self._let_go(settling)

    def transaction_ended(self, settling: BatchAcks) -> None:
        """Acks of `settling` have waited for a transaction, perhaps past their `flush`."""
        if not settling.acked:
            self._unflushed.pop(id(settling), None)
        self.flush_committed()
        if self._commit_later is not None and self._unflushed:
            self._on_unflushed()  # others were acked while these waited, and have set no timer

    def flush(self) -> None:
        """Commit all collected acks, and send them to the broker; none is sent if the commit
        fails."""
        if self._commit_later is not None:
            self._finished = 0
            self._commit_later()
        elif self.memory is not None and (fresh := self.uncommitted()):
            self.memory.finish(fresh)
            for settling, bits in fresh:
                settling.committed |= bits
        self.flush_committed()

    def uncommitted(self) -> list[tuple[BatchAcks, Bitmap]]:
        """The acked messages that the Inbox doesn't know as done."""
        return [
            (settling, bits)
            for settling in self._unflushed.values()
            if (bits := settling.acked & ~settling.committed & ~settling.in_transaction)
        ]

    def flush_committed(self) -> None:
        """Send the acks that need no commit of the Inbox, which has one thread: any thread may call
        this."""
        if self.memory is not None and self._unflushed:
            # A transaction of the application's may have committed some, or all.
            left = (each.acked & ~each.committed for each in self._unflushed.values())
            self._report_done(sum(bits.bit_count() for bits in left))
        carriers: dict[DeliveryHolder, Bitmap] = {}
        for key, settling in list(self._unflushed.items()):
            bits = settling.acked
            if self.memory is not None:
                bits &= settling.committed
            else:  # a fetched message, too, can be the work of a transaction
                bits &= ~settling.in_transaction
            if not bits:
                continue
            settling.acked ^= bits
            if not settling.acked:
                del self._unflushed[key]
            origin = settling.origin
            if origin.receipts:  # first, so that the ack can wait for the receipt
                self.receipt(origin, bits & ~settling.answered, rejected=False)
            if type(run := settling.delivery) is RunDelivery:
                carriers[run.whole] = carriers.get(run.whole, 0) | bits << run.start
            else:
                settling.delivery.ack(bits)
            if origin.sighting is not None and self.numbers is not None:
                self.numbers.acked(origin, bits, stored=self.memory is not None)
            if not (settling.open or settling.acked):
                self._let_go(settling)
        for delivery, bits in carriers.items():  # one frame for all its runs
            delivery.ack(bits)
        if not self._unflushed:
            self._finished = 0

    def release(self) -> None:
        """The receiver stops: flush the acks, return the rest."""
        try:
            if self._commit_later is None:
                self.flush()
            else:  # the owner has waited for the last commit
                self._commit_later = lambda: None
                self.flush_committed()
        finally:
            held, self._held = self._held, {}
            self._by_batch.clear()
            for settling in held.values():
                settling.release()


def _batch_of(origin: DeliveryInfo) -> BatchKey:
    return origin.queue, origin.sender, origin.batch_id


def sightings_of(settled: Iterable[tuple[DeliveryInfo, Bitmap]]) -> list[Sighting]:
    """What to store about these settled messages, as far as their streams are watched."""
    found: list[tuple[Sighting, list[tuple[int, int]]]] = []
    for origin, bits in settled:
        if (sighting := origin.sighting) is not None and bits:
            if not (found and found[-1][0] is sighting):  # the runs of a batch share one
                found.append((sighting, [*sighting.settled]))
            found[-1][1].extend(spans.of_bits(origin.first, bits if origin.first else 0))
    return [msgspec.structs.replace(each, settled=spans.of(numbers)) for each, numbers in found]


class Carrier(msgspec.Struct, frozen=True):
    """The batch that has carried a run of messages with other ids than its own."""

    batch_id: bytes
    count: int
    digest: bytes
    start: int
    """The index of the run's first message there."""
    again: bool
    """See `Numbering.again`."""


class DeliveryInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where a batch comes from. An Inbox that stores payloads stores this with them."""

    queue: str
    sender: str | None
    """The client id of the signer; None when it is not signed."""
    batch_id: bytes
    count: int
    """Messages in the whole batch."""
    digest: bytes = b""
    """Equal only for equal batches."""
    created_ms: int = 0
    exchange: str = ""
    routing_key: str = ""
    redeliveries: int = 0
    """The highest count of its messages; 0 at first."""
    redelivered: bool = False
    published_ms: int = 0
    dead: DeadInfo | None = None
    max_tries: int | None = None
    """The queue's limit; None: the broker didn't send it."""
    receiver: str = ""
    """The client or group as which it was opened; empty unless it is signed."""
    receipts: str = ""
    """See `Numbering.receipts`."""
    stream: bytes = b""
    first: int = 0
    """The number of its first message in `stream`; 0: it has none."""
    carrier: Carrier | None = None
    sighting: Sighting | None = None
    """None: its stream is not watched for gaps."""
