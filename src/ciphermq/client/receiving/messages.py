"""What an application receives: messages, and the batches they came in.

Objects are made on demand. A `Batch` is the opened plaintext and an index of it; a `Message` is a
batch and a number; a payload is copied out when it is read.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, overload

from ciphermq.client.receiving.acks import BatchAcks, DeliveryInfo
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
