"""What an Inbox decides in any database: what is a duplicate, and what a transaction completes."""

from __future__ import annotations

import inspect
import shlex
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import islice
from typing import Any, Final, TypeVar

from ciphermq._common import clock, limits
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.acks import AckFlusher, BatchAcks, BatchKey, DeliveryInfo
from ciphermq.client.receiving.messages import Batch, Message
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.seen_numbers import SeenStreams, Sighting
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.crypto.pki import dates
from ciphermq.errors import (
    AlreadyDone,
    BatchError,
    BatchTooOld,
    DuplicateConflict,
    PartlyDone,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol import bitmap, ids
from ciphermq.protocol.bitmap import Bitmap

STORE_PRUNE: Final = 3600.0  # limit
"""How often an Inbox deletes ids that are older than any message can be."""

SHORT_DIGEST: Final = 8
"""Bytes stored of a done batch's digest, which only distinguishes a sender's mistake from a
duplicate.
"""

_TOO_OLD_REMEDY: Final = (
    "the message may have been handled, so it gets no receipt, and its sender keeps sending it. "
    'Check its effect, and then run at the sender: ciphermq outbox cancel "$DATABASE_URL" {}'
)

_NAMED_IN_REMEDY: Final = 40
"""The log cuts a longer text. The sender sends the batch's other messages again."""

T = TypeVar("T")

Known = Bitmap | BatchError
"""Which messages of a batch are done, or why the Inbox refuses the batch."""

_log = get_logger("client")


class InboxBase(ABC):
    """The side of an Inbox that its receivers use."""

    store_payloads: bool
    duplicates: int
    _trusts_entries = False

    def __init_subclass__(cls) -> None:
        # A method is described once, where it is declared.
        for name, method in vars(cls).items():
            if inspect.isfunction(method) and method.__doc__ is None and not name.startswith("_"):
                method.__doc__ = getattr(super(cls, cls), name).__doc__

    @abstractmethod
    def admit(self, arrivals: Sequence[UnsealedBatch], teller: AckFlusher) -> list[Batch]:
        """Internal: filter opened batches: ack and count the duplicates, and return the rest.

        A batch that reuses another's id, or that may have been forgotten, becomes a dead letter.
        Returns the batches to deliver to the application. Raises `InboxError`.
        """

    @abstractmethod
    def knows(self, arrival: UnsealedBatch) -> bool:
        """Internal: check a batch before its large payload is fetched.

        Returns whether `admit` would deliver nothing of it.
        """

    @abstractmethod
    def has_done(self, message: Message) -> bool:
        """Internal: look up whether a message's effect is durable, after a commit without a clear
        answer.

        Returns whether it may be acked. Raises `InboxError`.
        """

    @abstractmethod
    def finish(
        self, done: Sequence[tuple[BatchAcks, Bitmap]], sightings: Sequence[Sighting] = ()
    ) -> None:
        """Internal: commit in one transaction that messages are done.

        `done`: the ack state of each batch, with its done messages. `sightings`: numbers of
        messages that were settled otherwise. Raises `InboxError`.
        """

    @abstractmethod
    def review(
        self, queue: str, sightings: Sequence[Sighting], change: Callable[[SeenStreams], T]
    ) -> T:
        """Internal: bring a queue's streams up to date, and read or change them.

        `sightings`: numbers of settled messages that are not stored yet. `change`: called with the
        streams, perhaps more than once. Returns what `change` has returned. Raises `InboxError`.
        """

    def next_due(self, queue: str) -> float | None:
        """Internal: look up when a stored batch is to be delivered again.

        Returns the seconds until then, or None if no batch waits.
        """
        return None

    def waiting(self, queue: str, wake: Callable[[], None]) -> AbstractContextManager[None]:
        """Internal: during the block, call `wake` whenever `next_due` may have changed."""
        return nullcontext()

    def take(self, queue: str, teller: AckFlusher) -> Batch | None:
        """Internal: take the next stored batch that is due.

        Returns the batch, or None if none is due.
        """
        return None

    def trust_entries(self) -> None:
        """Internal: let `admit` pass a single first delivery without asking the database.

        The caller promises to begin a `transaction` for each message before it settles the message.
        That transaction finds every duplicate that `admit` would have found.
        """
        self._trusts_entries = True

    def _needs_lookup(self, origin: DeliveryInfo) -> bool:
        """Whether `admit` must ask the database. For a larger batch, that is the cheaper way."""
        return not (self._trusts_entries and origin.count == 1 and is_first_delivery(origin))

    def _filter(
        self, arrival: UnsealedBatch, known: Known, teller: AckFlusher, busy: Bitmap = 0
    ) -> list[Batch]:
        """The new messages of a batch, if any. `busy`: those that were unacked in another delivery
        when the Inbox was asked, and may have been done since."""
        origin, delivery = arrival.origin, arrival.delivery
        # The tables know a batch only once a message of it is done.
        if not isinstance(known, BatchError) and teller.holds_another(origin):
            known = reused_id(origin)
        if isinstance(known, BatchError):
            refuse(arrival, known)
            return []
        if done := arrival.live & known:
            self.duplicates += done.bit_count()
            teller.duplicate(origin, done)  # first, so that the ack can wait for the receipt
            delivery.ack(done)
        fresh = arrival.live & ~known
        # Delivered twice at the same time, by a broker that redelivered too early or is hostile,
        # or because an Outbox has sent it again.
        if twin := fresh & (teller.unacked(origin) | busy):
            teller.settle_twins(origin, twin, delivery)
        if not (fresh := fresh & ~twin):
            return []
        return [Batch(arrival.messages, origin, BatchAcks(origin, fresh, delivery, teller))]


class TransactionWork:
    """The messages and batches of one `transaction`. Its `with` block goes around that of the
    database, and settles them by the outcome."""

    def __init__(self, inbox: InboxBase, work: Sequence[Message | Batch]) -> None:
        """Raises `UsageError` for work that came through another Inbox."""
        for each in work:
            if not isinstance(each, (Message, Batch)):
                raise UsageError(f"a transaction's `work` is messages and batches, not {each!r}")
            if each.settling.memory not in (None, inbox):
                raise UsageError("a message was received with another Inbox than this one")
        self.items = work
        """The messages and batches, in the order of `asked`."""
        self.asked = [(each.settling.origin, each.bits) for each in work]
        self.fresh: list[tuple[DeliveryInfo, Bitmap]] = []
        """The messages that the transaction completes."""
        self._repeated: list[tuple[Message | Batch, Bitmap]] = []
        """What was done before, if that keeps the block from running."""
        self._begun: list[Bitmap] = []
        self.has_committed = False

    def leave_out(self, done: Sequence[Bitmap]) -> None:
        """Narrow each batch to what is not `done`, which has an item for each of `asked`.

        Raises `AlreadyDone` or `PartlyDone` if the block must not run.
        """
        batches = {origin.batch_id for origin, bits in self.asked if bits}
        if done and not any(done) and len(batches) == len(done):  # the usual case
            self.fresh = [*self.asked]
            return
        known = [(each, each.bits & bits) for each, bits in zip(self.items, done, strict=True)]
        if all(bits == each.bits for each, bits in known):
            self._repeated = known
            raise AlreadyDone(
                f"{', '.join(map(str, self.items))}: another receiver that shares this Inbox has "
                "completed it"
            )
        # A batch leaves out what is done. The block can't tell that of a single message.
        if any(bits and isinstance(each, Message) for each, bits in known) or self._has_twins():
            self._repeated = known
            raise PartlyDone(
                "some of these messages were completed before, or are here twice: give each a "
                "transaction of its own"
            )
        taken: dict[BatchKey, Bitmap] = {}
        for each, bits in known:
            batch = key_of(each.settling.origin)
            # Two deliveries may have brought the same message.
            fresh = each.bits & ~bits & ~taken.get(batch, 0)
            taken[batch] = taken.get(batch, 0) | fresh
            self.fresh.append((each.settling.origin, fresh))
            if isinstance(each, Batch):
                each.narrow(fresh)

    def keep_first(self, count: int) -> None:
        """Complete only this many messages. The others stay unsettled."""
        for each, bits in zip(self.items[count:], self._begun[count:], strict=True):
            each.settling.end_transaction(bits)
        self.items = self.items[:count]
        del self.asked[count:], self.fresh[count:], self._begun[count:]

    @contextmanager
    def confirming(self) -> Iterator[list[tuple[DeliveryInfo, Bitmap]]]:
        """Yield the done messages that have kept the transaction from running. They are acked only
        if this block, which is to make their entries durable, ends without an error."""
        repeated, self._repeated = self._repeated, []
        yield [(each.settling.origin, bits) for each, bits in repeated if bits]
        self._repeated = repeated

    def _has_twins(self) -> bool:
        """Whether a `Message` is also here from another delivery, as after a lost connection."""
        deliveries: defaultdict[BatchKey, dict[BatchAcks, Bitmap]] = defaultdict(dict)
        for each in self.items:
            held = deliveries[key_of(each.settling.origin)]
            held[each.settling] = held.get(each.settling, 0) | each.bits
        return any(
            bits & each.bits
            for each in self.items
            if isinstance(each, Message)
            for settling, bits in deliveries[key_of(each.settling.origin)].items()
            if settling is not each.settling
        )

    def before_commit(self) -> None:
        """The last step inside the transaction. An error here rolls it back."""
        for each in self.items:
            if each.settling.timed_out & each.bits:
                raise WaitTimeout(
                    f"the handler of {each} has outlasted its handler_timeout, so its transaction "
                    "is rolled back"
                )

    def committed(self) -> None:
        """The commit has happened, even if a hook of the application raises afterwards."""
        self.has_committed = True

    def __enter__(self) -> None:
        self._begun = [each.settling.begin_transaction(each.bits) for each in self.items]

    def __exit__(self, kind: object, *_: object) -> None:
        """Ack what was left out. The rest is acked by the application, and needs no commit then."""
        committed = self.has_committed = kind is None or self.has_committed
        if committed:
            for each, (_origin, fresh) in zip(self.items, self.fresh, strict=True):
                each.settling.committed |= fresh
        for each, bits in zip(self.items, self._begun, strict=True):
            each.settling.end_transaction(bits)
        for each, bits in self._repeated:
            each.settling.forget(bits)
        if not committed:
            return
        for each, (_origin, asked), (_origin, fresh) in zip(
            self.items, self.asked, self.fresh, strict=True
        ):
            each.settling.forget(asked & ~fresh)


def queue_of(origin: DeliveryInfo) -> str:
    """The queue for which its messages are done, and which their receipt names.

    A direct route is signed, so its queue holds through any retry queue, whatever the broker says
    of a dead letter. An exchange's message is done once for each queue that delivers it.
    """
    signed = "" if origin.exchange else origin.routing_key or origin.receiver
    return signed.removeprefix(ids.DEAD_PREFIX) or _delivering_queue(origin)


def _delivering_queue(origin: DeliveryInfo) -> str:
    return origin.queue.removeprefix(ids.DEAD_PREFIX)


def retry_queue_of(origin: DeliveryInfo) -> str | None:
    """The queue that has delivered a direct message, if it was sent to another.

    Releases up to 2.0.0b2 know the message by this queue. They may share the Inbox, so the message
    gets a second entry under it.
    """
    if origin.queue == (origin.routing_key or origin.receiver):
        return None
    delivering = _delivering_queue(origin)
    return None if delivering == queue_of(origin) else delivering


def is_first_delivery(origin: DeliveryInfo) -> bool:
    """Whether nothing says that a receiver may have had it before. This proves nothing."""
    sent_again = origin.carrier is not None and origin.carrier.again
    return not (origin.redelivered or sent_again or retry_queue_of(origin))


def has_named_queue(origin: DeliveryInfo) -> bool:
    """Whether it was sent to one queue by name, so that no other queue is meant to have its ids."""
    return bool(origin.routing_key) and not origin.exchange


def done_elsewhere(origin: DeliveryInfo, entries: Mapping[str, Bitmap]) -> Bitmap:
    """The messages that a release up to 2.0.0b2 has done in a retry queue.

    `entries` has the batch's done messages by queue.
    """
    own, retry, others = queue_of(origin), retry_queue_of(origin), 0
    for queue, bits in entries.items():
        if queue not in (own, retry):
            others |= bits
    retried = entries.get(retry, 0) if retry else 0
    # Copies for several inboxes have the same ids. Where another inbox has an entry, that of the
    # retry queue may be its second one.
    return retried | others if has_named_queue(origin) else retried & ~others


def key_of(origin: DeliveryInfo) -> BatchKey:
    """What an Inbox knows a batch by."""
    return queue_of(origin), origin.sender, origin.batch_id


def made_ms(batch_id: bytes) -> int:
    """When the sender made the batch's id: a UUIDv7 begins with the time."""
    return int.from_bytes(batch_id[:6], "big")


def check_remember(remember: float | None) -> float | None:
    """Return `remember`, or raise `UsageError` if it is too short."""
    if remember is not None and remember < limits.DAY:
        raise UsageError(
            f"an inbox must remember messages for at least a day ({limits.DAY} s), not "
            f"{remember:g} s: otherwise it could forget one before that is done"
        )
    return remember


def reused_id(origin: DeliveryInfo) -> DuplicateConflict:
    """The error for a batch whose id is known with another digest."""
    return DuplicateConflict(
        f"{origin.sender or 'somebody'} has used the id {ids.message_id(origin.batch_id, 0)} for "
        "another batch before"
    )


def too_old(origin: DeliveryInfo, before_ms: int, place: str) -> BatchTooOld | None:
    """The error for an unknown batch, if the Inbox at `place` may have forgotten it."""
    if origin.sender is None or (made := made_ms(origin.batch_id)) >= before_ms:
        return None
    advice = ""
    if before_ms > clock.now_ms():
        redrive = f"ciphermq dead redrive {shlex.quote(_delivering_queue(origin))}"
        advice = f". The clocks were ahead: begin a new Inbox, and run `{redrive}`"
    return BatchTooOld(
        f"the batch was made on {dates.to_text(made)}, and {place} keeps nothing from that time "
        f"(before {dates.to_text(before_ms)}), so it can't know whether the batch is new{advice}"
    )


def refuse(arrival: UnsealedBatch, error: BatchError) -> None:
    """Make a batch a dead letter."""
    reason = refusal(arrival.origin, arrival.live, error).reason
    arrival.delivery.nack(arrival.live, requeue=False, reason=reason, detail="")


def refusal(origin: DeliveryInfo, bits: Bitmap, error: BatchError) -> Settlement:
    """Log that messages are refused. They get no receipt: their ids may be those of done ones."""
    advice: dict[str, Any] = {}
    if isinstance(error, BatchTooOld) and origin.receipts:
        indices = islice(bitmap.indices(bits), _NAMED_IN_REMEDY)
        named = [ids.message_id(origin.batch_id, index) for index in indices]
        # Without `--to`, the other receivers would lose their copies too.
        remedy = _TOO_OLD_REMEDY.format(shlex.join(["--to", origin.receiver, *named]))
        advice = {"sender": origin.sender, "message": named[0], "remedy": remedy}
    _log.warning(
        "the inbox refuses a batch, which becomes a dead letter",
        queue=origin.queue,
        messages=bits.bit_count(),
        code=error.code,
        reason=str(error),
        **advice,
    )
    return Settlement(Disposition.REJECT, reason=error.code, receipt=False)
