"""The messages of an `InlineBroker`: where they go, when they are due, and how they have ended."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Literal

from ciphermq._common import clock, patterns
from ciphermq.client.outbox.job_cancellation import CANCELLED_BY_SERVICE
from ciphermq.client.outbox.options import Addition, SendOptions, single_body
from ciphermq.client.outbox.outcomes import EXPIRED_AFTER_SENDING
from ciphermq.client.outbox.outcomes.message_states import (
    AnsweredCopy,
    FailedCopy,
    MessageCopies,
    MessageState,
    OwedCopy,
    state_of,
)
from ciphermq.client.outbox.resending import Receipts
from ciphermq.errors import BatchExpired
from ciphermq.protocol import body, ids
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.service.handlers import HandlerDefinition
from ciphermq.testing.inline import marks
from ciphermq.testing.inline.marks import CommitStatus, SendMark
from ciphermq.testing.inline.sent import SentMessage


class QueuedCopy:
    """One queue's copy of a sent message, with its delivery state. `due_ms` is a time on the test
    broker's clock, `InlineQueues.now_ms`.
    """

    def __init__(self, due_ms: int) -> None:
        self.due_ms = due_ms
        self.deliveries = 0
        self.failures = 0
        self.is_running = False
        self.outcome: Literal["done", "rejected", "expired"] | None = None


class RecordedWrite:
    """A send or a cancellation, which takes effect only if its transaction commits."""

    def __init__(self) -> None:
        self.mark = SendMark(CommitStatus.COMMITTED)
        self.is_in_test_transaction = False
        """Whether the write was made inside the transaction that a test rolls back at its end."""
        self.is_block_open: Callable[[], bool] = lambda: False
        """Returns whether the transaction block in which the write was made is still open.

        In production, the end of that block (Django's `atomic`, say) commits the write. Inside a
        test's transaction the block is only a savepoint, so we treat its end as the commit.
        """

    @property
    def is_committed(self) -> bool:
        """Whether the write counts as committed.

        A test's own transaction never commits. So a write inside that transaction counts as
        committed once the application has left its own transaction block, such as Django's
        `atomic`.
        """
        if self.mark.status is CommitStatus.OPEN:
            return self.is_in_test_transaction and not self.is_block_open()
        return self.mark.status is CommitStatus.COMMITTED


class RecordedSend(RecordedWrite):
    """A message that a service has sent. The constructor checks and encodes it like an Outbox."""

    def __init__(
        self, sender: str, message: OutgoingMessage, options: SendOptions, offset_ms: int
    ) -> None:
        super().__init__()
        addition = options.checked(Receipts(), message.sent_ms)
        self.opened = body.decode(single_body(message).data)
        self.batch_id = ids.new_batch_id(message.sent_ms)
        self.sent = sent = _shown(self.batch_id, sender, message, options, addition)
        self.order_key = addition.order_key
        self.holds_key = addition.holds_key
        self.has_receipts = addition.receipts is not None
        self.due_ms = addition.due_ms and addition.due_ms + offset_ms
        self.expires_ms = addition.expires_ms and addition.expires_ms + offset_ms
        named = () if sent.exchange else map(self.queue_of, sent.to)
        self.copies = {queue: QueuedCopy(self.due_ms) for queue in named}
        self.cancellation: RecordedWrite | None = None
        """The latest successful call of `Service.cancel`, which may have been rolled back."""

    def queue_of(self, receiver: str) -> str:
        """Return the queue in which `receiver` gets the message, if no exchange routes it."""
        sent = self.sent
        return ids.topic_queue(receiver, sent.topic) if sent.topic else sent.queue or receiver

    def copy_for(self, handler: HandlerDefinition) -> QueuedCopy | None:
        """Return the message's copy in the handler's queue, or None if it isn't routed there.

        Every exchange is treated as a topic exchange.
        """
        if handler.binding is not None and handler.queue not in self.copies:
            exchange, key = handler.routes[-1]
            sent = self.sent
            if exchange == sent.exchange and patterns.matches_topic(key, sent.routing_key):
                self.copies[handler.queue] = QueuedCopy(self.due_ms)
        return self.copies.get(handler.queue)

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the message's time to live has ended."""
        return 0 < self.expires_ms <= now_ms

    def state(self, now_ms: int) -> MessageState:
        """Return the message's state as an Outbox would report it, but without signed receipts."""
        return state_of(self.sent.id, self._known_copies(now_ms))

    def _known_copies(self, now_ms: int) -> MessageCopies:
        """Return the copies of the message that an Outbox's tables would have."""
        sent = self.sent
        marks.refresh([self.mark])
        if not (sent.to and self.has_receipts and self.is_committed):
            return MessageCopies()
        if self.is_cancelled:
            return MessageCopies(failed=[FailedCopy("cancelled", CANCELLED_BY_SERVICE)])
        known = MessageCopies()
        for name in sent.to:
            outcome = self.copies[self.queue_of(name)].outcome
            if outcome in ("done", "rejected"):
                known.answered.append(AnsweredCopy(is_done=outcome == "done"))
            elif outcome == "expired" or self.has_expired(now_ms):
                # A relay fails an expired message even if no receiver ever asks for it.
                known.failed.append(FailedCopy(BatchExpired.code, EXPIRED_AFTER_SENDING))
            else:
                # There is no relay here, so the copy has no attempts and its status is `waiting`.
                known.owed.append(OwedCopy((name,)))
        return known

    def standing_cancellation(self) -> RecordedWrite | None:
        """Return the job's cancellation, or None if there is none or it was rolled back."""
        if self.cancellation is None or not not_rolled_back([self.cancellation]):
            return None
        return self.cancellation

    @property
    def is_cancelled(self) -> bool:
        """Whether the job has a committed cancellation."""
        cancellation = self.standing_cancellation()
        return cancellation is not None and cancellation.is_committed

    def can_be_cancelled(self, service: str, now_ms: int) -> bool:
        """Return whether this is a delayed or paused job that `service` has sent to itself."""
        if not (self.has_receipts and self.sent.sender == service and self.sent.to == (service,)):
            return False
        copy = self.copies[self.queue_of(service)]
        if copy.outcome or copy.is_running or not (copy.deliveries or copy.due_ms > now_ms):
            return False
        if self.has_expired(now_ms):
            return False
        return bool(not_rolled_back([self])) and self.standing_cancellation() is None


class InlineQueues:
    """The messages and the clock of one `InlineBroker`. Any thread may add to `sends`."""

    def __init__(self) -> None:
        self.sends: list[RecordedSend] = []
        self.by_id: dict[str, RecordedSend] = {}
        self.cancelled: list[RecordedSend] = []
        """The job of each successful call of `Service.cancel`, oldest first."""
        self.offset_ms = 0
        """How far the test has advanced the broker's clock."""

    def now_ms(self) -> int:
        """Return the time on the test broker's clock: CipherMQ's current time, plus the `offset_ms`
        by which the test has advanced the broker.
        """
        return clock.now_ms() + self.offset_ms

    def add(self, send: RecordedSend) -> str:
        """Record a send, and return the message's id. The send's `mark`, which tracks whether its
        transaction commits, must already be set.
        """
        self.sends.append(send)
        self.by_id[send.sent.id] = send
        return send.sent.id


def not_rolled_back[W: "RecordedWrite"](writes: list[W]) -> list[W]:
    """Return the writes whose transactions have not been rolled back, after asking their
    databases.
    """
    marks.refresh(each.mark for each in writes)
    return [each for each in writes if each.mark.status is not CommitStatus.ROLLED_BACK]


def _shown(
    batch_id: bytes, sender: str, message: OutgoingMessage, options: SendOptions, addition: Addition
) -> SentMessage:
    return SentMessage(
        id=ids.message_id(batch_id, 0),
        sender=sender,
        to=tuple(name for each in addition.routes for name in each.to),
        payload=message.payload,
        headers=dict(message.headers),
        content_type=message.content_type,
        queue=None if options.exchange else options.queue or options.routing_key or None,
        exchange=options.exchange or "",
        routing_key=options.routing_key if options.exchange else "",
        topic=options.topic,
        key=options.key,
        on_reject=options.on_reject,
        due_at=_time(addition.due_ms),
        expires_at=_time(addition.expires_ms),
    )


def _time(at_ms: int) -> datetime | None:
    return datetime.fromtimestamp(at_ms / 1000, UTC) if at_ms else None
