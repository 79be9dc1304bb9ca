"""What an application receives: messages, and the batches they came in.

Objects are made on demand. A `Batch` is the opened plaintext and an index of it; a `Message` is a
batch and a number; a payload is copied out when it is read.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Protocol, overload

import msgspec

from ciphermq import limits
from ciphermq.errors import UsageError
from ciphermq.model import bitmap, ids
from ciphermq.model.bitmap import Bitmap
from ciphermq.model.body import Messages
from ciphermq.model.message import REQUEST_HEADER, Payload
from ciphermq.model.topology import DeadInfo
from ciphermq.quantities import Seconds, to_seconds


class Message:
    """A received message. Settle it with `ack`, `nack`, `release` or `reject`, or let the receiver
    do it."""

    __slots__ = ("_messages", "_settling", "index", "origin")

    def __init__(
        self, index: int, messages: Messages, origin: DeliveryInfo, settling: BatchAcks
    ) -> None:
        self.index = index
        """Its position in its batch."""
        self.origin = origin
        self._messages = messages
        self._settling = settling

    # --- content ----------------------------------------------------------------------------

    @property
    def payload(self) -> bytes:
        """The bytes that were sent. `UsageError` when they are in `file`."""
        return self._messages.payload(self.index)

    @property
    def file(self) -> Path | None:
        """The file with the payload, when that is larger than the receiver's `max_payload`;
        otherwise None. It is deleted when the message is acked or rejected."""
        return self._messages.file

    @property
    def text(self) -> str:
        """The payload as text; raises `UnicodeDecodeError` when it isn't UTF-8."""
        return self.payload.decode()

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers in the sender's order, sealed like the payload."""
        return self._messages.properties(self.index).headers

    @property
    def content_type(self) -> str | None:
        """The type that the sender gave; None without one."""
        return self._messages.properties(self.index).content_type

    @property
    def sent_ms(self) -> int:
        """When the sender's application sent it, in milliseconds since 1970."""
        return self._messages.sent_ms(self.index)

    @property
    def sent_at(self) -> datetime:
        """`sent_ms` as a date in UTC."""
        return datetime.fromtimestamp(self.sent_ms / 1000, UTC)

    # --- where it comes from ----------------------------------------------------------------

    @property
    def id(self) -> str:
        """A UUID, the same at every delivery; ``ciphermq trace`` finds the batch by it.

        Its sender chose it, and another client can choose the same. As a key, use it together with
        `sender`.
        """
        return ids.message_id(self.origin.batch_id, self.index)

    @property
    def sender(self) -> str | None:
        """The client id of the signer; None when it is not signed."""
        return self.origin.sender

    @property
    def verified(self) -> bool:
        """Whether `sender` is proven by a signature."""
        return self.origin.sender is not None

    @property
    def queue(self) -> str:
        """The queue it was taken from."""
        return self.origin.queue

    @property
    def exchange(self) -> str:
        """The exchange that it came through; empty for the default one."""
        return self.origin.exchange

    @property
    def routing_key(self) -> str:
        """The routing key that it was published with; empty for a message to an inbox."""
        return self.origin.routing_key

    @property
    def redeliveries(self) -> int:
        """How often it was delivered before, as the broker counts; 0 at first."""
        return self.origin.redeliveries

    @property
    def redelivered(self) -> bool:
        """Whether it may have been shown before, by this or another receiver."""
        return self.origin.redelivered

    @property
    def dead(self) -> DeadInfo | None:
        """Why it was dead-lettered, and from which queue; None outside of dead-letter queues."""
        return self.origin.dead

    # --- answering --------------------------------------------------------------------------

    @property
    def wants_reply(self) -> bool:
        """Whether its sender waits for a `reply` (`Client.request`)."""
        return self.verified and REQUEST_HEADER in self.headers

    def reply(
        self,
        payload: Payload,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> Any:
        """Answer a request, sealed for its sender only. Await the result, except in
        `ciphermq.sync`.

        Returns the reply's id once the broker has it, or None when the client that asked has gone.
        Settle the request like any other message. Raises `UsageError` for a message that is no
        request, otherwise what `Sender.send` does.
        """
        answer = self._settling.answer
        if self.sender is None or not self.wants_reply or answer is None:
            raise UsageError(f"{self!r} is no request: its sender waits for no reply")
        return answer(self.sender, self.headers[REQUEST_HEADER], payload, headers, content_type)

    # --- settling ---------------------------------------------------------------------------

    @property
    def settling(self) -> BatchAcks:
        """The state it shares with the rest of its batch."""
        return self._settling

    @property
    def bits(self) -> Bitmap:
        """This message in its batch's bitmaps."""
        return 1 << self.index

    @property
    def settled(self) -> bool:
        """Whether it has been acked, nacked or rejected."""
        return not self._settling.open >> self.index & 1

    def ack(self) -> None:
        """Done: it is not delivered again. Acking twice or too late is no error."""
        self._settling.ack(1 << self.index)

    def nack(self, delay: Seconds | None = None) -> None:
        """Not done: it is redelivered after `delay` seconds, by default a delay that grows with
        each try, and counts as a try."""
        self._settling.put_off(1 << self.index, delay=to_seconds(delay), tried=True)

    def release(self, delay: Seconds = 0) -> None:
        """Not done, for a reason outside the message: it is redelivered to any ready receiver, at
        once or after `delay` seconds, and counts no try."""
        self._settling.put_off(1 << self.index, delay=to_seconds(delay), tried=False)

    def reject(self, reason: str = "rejected", detail: str = "") -> None:
        """Dead-letter the message with this reason: it is not redelivered.

        `reason` and `detail` are not sealed. The broker stores them and its operators read them, so
        put nothing from the message into them.
        """
        self._settling.nack(1 << self.index, requeue=False, reason=reason, detail=detail)

    def __repr__(self) -> str:
        return f"<Message {self.id} from {self.sender or 'an unknown sender'}>"


class Batch(Sequence[Message]):
    """The messages of one sealed batch that this receiver has to handle now.

    Messages that other receivers have, or that are already done, are not included.
    """

    __slots__ = ("_indices", "_messages", "_settling", "bits", "origin")

    def __init__(self, messages: Messages, origin: DeliveryInfo, settling: BatchAcks) -> None:
        self.origin = origin
        self._messages = messages
        self._settling = settling
        self.narrow(settling.open)

    def narrow(self, bits: Bitmap) -> None:
        """Keep only these messages: an Inbox found that the others are done."""
        self.bits: Bitmap = bits
        whole = bits == bitmap.full(self.origin.count)
        self._indices: Sequence[int] = (
            range(self.origin.count) if whole else list(bitmap.indices(bits))
        )

    @property
    def payloads(self) -> list[bytes]:
        """All payloads in order: the fastest way to read many."""
        if len(self._indices) == len(self._messages):
            return self._messages.payloads()
        return [self._messages.payload(index) for index in self._indices]

    @property
    def id(self) -> str:
        """The batch's id: that of its first message."""
        return ids.message_id(self.origin.batch_id, 0)

    @property
    def sender(self) -> str | None:
        """The client id of the signer; None when it is not signed."""
        return self.origin.sender

    @property
    def queue(self) -> str:
        """The queue it was taken from."""
        return self.origin.queue

    @property
    def redeliveries(self) -> int:
        """The highest count of its messages; 0 at first."""
        return self.origin.redeliveries

    def __len__(self) -> int:
        return len(self._indices)

    @overload
    def __getitem__(self, index: int) -> Message: ...
    @overload
    def __getitem__(self, index: slice) -> list[Message]: ...
    def __getitem__(self, index: int | slice) -> Message | list[Message]:
        if isinstance(index, slice):
            return [self._message(place) for place in self._indices[index]]
        return self._message(self._indices[index])

    def __iter__(self) -> Iterator[Message]:
        return map(self._message, self._indices)

    def _message(self, index: int) -> Message:
        return Message(index, self._messages, self.origin, self._settling)

    @property
    def settling(self) -> BatchAcks:
        """The state its messages share."""
        return self._settling

    def ack(self) -> None:
        """Ack all unsettled messages."""
        self._settling.ack(self.bits)

    def nack(self, delay: Seconds | None = None) -> None:
        """Redeliver all unsettled messages, and count a try; see `Message.nack`."""
        self._settling.put_off(self.bits, delay=to_seconds(delay), tried=True)

    def release(self, delay: Seconds = 0) -> None:
        """Redeliver all unsettled messages without counting a try; see `Message.release`."""
        self._settling.put_off(self.bits, delay=to_seconds(delay), tried=False)

    def reject(self, reason: str = "rejected", detail: str = "") -> None:
        """Dead-letter all unsettled messages. The texts are not sealed; see `Message.reject`."""
        self._settling.nack(self.bits, requeue=False, reason=reason, detail=detail)

    def __repr__(self) -> str:
        return f"<Batch {self.id} of {len(self)} from {self.sender or 'an unknown sender'}>"


# One ack frame for each message, and one Inbox commit with its disk write, would be expensive. So
# acks are collected and flushed together: when enough batches are done, when the receiver is idle,
# and at least every `limits.ACK_INTERVAL`.
#
# The order matters: the Inbox commits "done" before the broker gets the ack. After a crash between
# the two, the messages are redelivered and the Inbox knows them. In the other order they would be
# lost.


_FLUSHED_TOGETHER: Final = 8
"""Finished batches for one commit of the Inbox: every commit costs one disk sync."""


class DeliveryHolder(Protocol):
    """Keeps the batch until it is settled: the broker, or an Inbox that stores payloads."""

    @property
    def lost(self) -> bool:
        """Whether the batch will be redelivered, however this delivery is settled."""

    def ack(self, bits: Bitmap) -> None:
        """Ack these. Messages that are already settled, or lost with their connection, are no
        error."""

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        """Redeliver these later (`requeue`), or dead-letter them with the reason."""

    def put_off(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """Redeliver these after `delay` seconds; None: after the usual time. Not `tried`: no try is
        counted."""

    def release(self, bits: Bitmap) -> None:
        """The receiver stops before these are settled: they are redelivered without counting a
        try."""


Answer = Callable[[str, str, Payload, Mapping[str, str] | None, str | None], Any]
"""Sends a reply: to that client, for its request of that number, with headers and content type. An
asynchronous client returns an awaitable."""


class AckStore(Protocol):
    """Remembers done messages across crashes: `Inbox`."""

    def finish(self, done: Sequence[tuple[BatchAcks, Bitmap]]) -> None:
        """Commit together that these messages are done."""


class BatchAcks:
    """The state of one delivered batch's messages: open, acked, flushed."""

    __slots__ = ("_flusher", "acked", "committed", "delivery", "open", "origin")

    def __init__(
        self, origin: DeliveryInfo, live: Bitmap, delivery: DeliveryHolder, flusher: AckFlusher
    ) -> None:
        self.origin = origin
        self.open = live
        """Messages that the application has not settled."""
        self.acked: Bitmap = 0
        """Acked by the application, and not flushed."""
        self.committed: Bitmap = 0
        """Done, as the Inbox knows."""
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
        """The application has acked these."""
        with self._flusher.lock:
            bits &= self.open
            if bits:
                self.open ^= bits
                self.acked |= bits
                self._flusher.note(self)

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str = "", detail: str = "") -> None:
        """The application could not handle these now, or (not `requeue`) never will.

        Messages whose effect is already committed are acked: otherwise they would be handled twice.
        """
        with self._flusher.lock:
            self.ack(bits & self.committed)
            bits &= self.open
            if bits:
                self.open ^= bits
                self.delivery.nack(bits, requeue=requeue, reason=reason, detail=detail)
                self._flusher.note(self)

    def put_off(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """The application wants these again after `delay` seconds; None: after the usual time."""
        if delay is not None and not 0 <= delay <= limits.MAX_PUT_OFF:
            raise UsageError(
                f"a message can't be put off for {delay} s; 0 to {limits.MAX_PUT_OFF} are allowed"
            )
        if delay is None and tried:
            self.nack(bits, requeue=True)
            return
        with self._flusher.lock:
            self.ack(bits & self.committed)
            bits &= self.open
            if bits:
                self.open ^= bits
                self.delivery.put_off(bits, delay=delay, tried=tried)
                self._flusher.note(self)

    def forget(self, bits: Bitmap) -> None:
        """Another receiver that shares the Inbox has done these."""
        with self._flusher.lock:
            self.committed |= bits
            self.ack(bits)

    def drop(self, bits: Bitmap) -> None:
        """These were not shown and will be redelivered."""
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
    ) -> None:
        """`on_unflushed` is called when the first ack waits to be flushed. `on_done` is called with
        the number of messages that are done and only wait for the Inbox's commit: when another
        batch is, and with those that are left before the broker gets the acks."""
        self.lock = threading.RLock()
        """Held during every change: several threads may settle a receiver's messages."""
        self.memory = memory
        self.answer = answer
        self._on_unflushed = on_unflushed or (lambda: None)
        self._on_done = on_done or (lambda _: None)
        # Without an Inbox there is no reason to wait: the broker's connection collects acks by
        # itself.
        self._enough = 1 if memory is None else _FLUSHED_TOGETHER
        self._held: dict[int, BatchAcks] = {}
        self._by_batch: defaultdict[tuple[str | None, bytes], list[BatchAcks]] = defaultdict(list)
        self._unflushed: dict[int, BatchAcks] = {}
        self._finished = 0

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

    def in_hand(self, origin: DeliveryInfo) -> Bitmap:
        """Unsettled messages of that batch from another delivery, which the Inbox does not know as
        done. Deliveries whose connection has ended don't count."""
        bits = 0
        for settling in self._by_batch.get(_batch_of(origin), ()):
            if not settling.delivery.lost:
                bits |= settling.open | settling.acked
        return bits

    def _let_go(self, settling: BatchAcks) -> None:
        if self._held.pop(id(settling), None) is None or self.memory is None:
            return
        batch = _batch_of(settling.origin)
        self._by_batch[batch].remove(settling)
        if not self._by_batch[batch]:
            del self._by_batch[batch]

    def note(self, settling: BatchAcks) -> None:
        """Messages of `settling` have been settled."""
        if not settling.open:
            self._finished += 1
        if settling.acked:
            begins = not self._unflushed
            self._unflushed[id(settling)] = settling
            if self._finished >= self._enough:
                self.flush()
                return
            if begins:
                self._on_unflushed()
            if not settling.open:
                self._on_done(sum(each.acked.bit_count() for each in self._unflushed.values()))
        elif not settling.open:
            self._let_go(settling)

    def flush(self) -> None:
        """Commit all collected acks, and send them to the broker; none is sent if the commit
        fails."""
        if self.memory is not None:
            fresh = [
                (settling, bits)
                for settling in self._unflushed.values()
                if (bits := settling.acked & ~settling.committed)
            ]
            if fresh:
                self.memory.finish(fresh)
                for settling, bits in fresh:
                    settling.committed |= bits
        self.flush_committed()

    def flush_committed(self) -> None:
        """Send the acks that need no commit of the Inbox, which has one thread: any thread may call
        this."""
        if self.memory is not None and self._unflushed:
            # A transaction of the application's may have committed some, or all.
            left = (each.acked & ~each.committed for each in self._unflushed.values())
            self._on_done(sum(bits.bit_count() for bits in left))
        for key, settling in list(self._unflushed.items()):
            bits = settling.acked
            if self.memory is not None:
                bits &= settling.committed
            if not bits:
                continue
            settling.acked ^= bits
            if not settling.acked:
                del self._unflushed[key]
            settling.delivery.ack(bits)
            if not (settling.open or settling.acked):
                self._let_go(settling)
        if not self._unflushed:
            self._finished = 0

    def release(self) -> None:
        """The receiver stops: flush the acks, return the rest."""
        try:
            self.flush()
        finally:
            held, self._held = self._held, {}
            self._by_batch.clear()
            for settling in held.values():
                settling.release()


def _batch_of(origin: DeliveryInfo) -> tuple[str | None, bytes]:
    """The key of a batch. A receiver has one queue, so the key doesn't include it."""
    return origin.sender, origin.batch_id


class DeliveryInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where a batch comes from. An Inbox that stores payloads keeps this with them."""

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
