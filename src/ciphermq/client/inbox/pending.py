"""Stores decrypted batches in an Inbox with `store_payloads`, so the broker can delete them.

A stored message is pending until it is done. Either a receiver holds the message, or it waits in a
heap until it is due: at once after a crash, or after a delay following a nack. A batch that is
delivered on arrival is not read back from the database.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

import msgspec

from ciphermq.client.receiving.acks import AckFlusher, BatchAcks, DeliveryInfo
from ciphermq.client.receiving.inbox_base import has_named_queue, queue_of, retry_queue_of
from ciphermq.client.receiving.messages import Batch
from ciphermq.database.sqlite.store import SqliteStore
from ciphermq.errors import DuplicateConflict
from ciphermq.protocol import bitmap, body, ids
from ciphermq.protocol.bitmap import Bitmap, Levels
from ciphermq.protocol.body import Messages
from ciphermq.protocol.retry_policy import Reject, RetryPolicy, WaitsFor

SCHEMA: Final = """
    CREATE TABLE ciphermq_inbox_pending (
        seq INTEGER PRIMARY KEY,
        queue TEXT NOT NULL,
        count INTEGER NOT NULL,
        open BLOB NOT NULL,
        tries BLOB NOT NULL, -- for each count of failed attempts, a bitmap of the messages
        origin BLOB NOT NULL,
        plaintext BLOB NOT NULL
    );
    CREATE TABLE ciphermq_inbox_rejected (
        message_id TEXT PRIMARY KEY,
        sender TEXT NOT NULL,
        queue TEXT NOT NULL,
        reason TEXT NOT NULL,
        detail TEXT NOT NULL,
        at_ms INTEGER NOT NULL,
        payload BLOB NOT NULL
    )
"""

_REKEY_REJECTED: Final = (
    "CREATE TABLE ciphermq_inbox_rekeyed AS SELECT * FROM ciphermq_inbox_rejected",
    "DROP TABLE ciphermq_inbox_rejected",
    """
    CREATE TABLE ciphermq_inbox_rejected (
        message_id TEXT NOT NULL,
        sender TEXT NOT NULL,
        queue TEXT NOT NULL,
        reason TEXT NOT NULL,
        detail TEXT NOT NULL,
        at_ms INTEGER NOT NULL,
        payload BLOB NOT NULL,
        PRIMARY KEY (message_id, sender, queue)
    )
    """,
    "INSERT INTO ciphermq_inbox_rejected SELECT * FROM ciphermq_inbox_rekeyed",
    "DROP TABLE ciphermq_inbox_rekeyed",
)
"""The statements that add the sender and the queue to the primary key of the table of rejected
messages. With the id alone as the key, one sender's message would replace another's. The columns
stay the same and every release can use both forms, so the schema version doesn't change.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode_origin = msgspec.msgpack.Decoder(DeliveryInfo).decode
_decode_tries = msgspec.msgpack.Decoder(dict[int, bytes]).decode


class Rejected(msgspec.Struct, frozen=True):
    """A stored message that was rejected after the broker had deleted it.

    Attributes:
        message_id: The message's id.
        sender: The client id of its signer.
        queue: The queue that the message came from, or its original queue if it came from a retry
            queue.
        reason: A short code for the cause.
        detail: An explanation.
        at_ms: When it was rejected, in milliseconds since 1970.
        payload: Its payload.
    """

    message_id: str
    sender: str
    queue: str
    reason: str
    detail: str
    at_ms: int
    payload: bytes


class _Due(NamedTuple):
    """Stored messages of one batch that wait to be delivered at the time `at`."""

    at: float
    seq: int
    bits: Bitmap
    batch_id: bytes


class _PendingBatch(NamedTuple):
    """A stored batch, without its payloads."""

    seq: int
    queue: str
    messages: int
    pending: Bitmap
    origin: DeliveryInfo


class _PendingContent(NamedTuple):
    """The columns that the delivery of a stored batch needs."""

    origin: DeliveryInfo
    pending: Bitmap
    tries: Levels
    plaintext: bytes


class PendingMessages:
    """The messages whose payloads an Inbox has stored, and that are not done yet.

    `seq` is the number of a batch's row in the Inbox. If the database is restored from a backup
    while a receiver runs, another batch may get that number. So a `seq` from memory is trusted only
    if the batch's id matches too.
    """

    def __init__(
        self,
        store: SqliteStore,
        clock: Callable[[], float],
        passing: Callable[[], float],
        mark: Callable[[DeliveryInfo, Bitmap], object],
    ) -> None:
        """Use the tables in `store`.

        `clock` returns the time of day, and `passing` is the clock that measures delays. `mark` is
        called inside a transaction to record that messages are done.
        """
        self._store = store
        self._clock = clock
        self._delay_clock = passing
        self._mark = mark
        self._due: defaultdict[str, list[_Due]] = defaultdict(list)
        """For each queue, a heap of the stored messages that wait for delivery. All other stored
        messages have been delivered to a receiver.
        """
        self._wakers: defaultdict[str, list[Callable[[], None]]] = defaultdict(list)
        """For each queue, the functions that wake the receivers which are waiting for a message."""

    # --- inside the Inbox's transactions ---------------------------------------------------

    def add(self, seq: int, origin: DeliveryInfo, messages: Messages, fresh: Bitmap) -> Bitmap:
        """Store the `fresh` messages of a batch, and return those that were not stored before."""
        known = self._open(seq, origin.count)
        fresh &= ~known
        if known:
            self._set_open(seq, origin.count, known | fresh)
        elif fresh:
            encoded = bitmap.encode(fresh, origin.count)
            self._store.run(
                "INSERT INTO ciphermq_inbox_pending VALUES (?, ?, ?, ?, ?, ?, ?)",
                (
                    seq,
                    origin.queue,
                    origin.count,
                    encoded,
                    _encode({}),
                    _encode(origin),
                    messages.plaintext,
                ),
            )
        return fresh

    def finish(self, seq: int, count: int, bits: Bitmap) -> None:
        """Note that these messages are done."""
        known = self._open(seq, count)
        if known & bits:
            self._set_open(seq, count, known & ~bits)

    def _open(self, seq: int, count: int) -> Bitmap:
        rows = self._store.ask("SELECT open FROM ciphermq_inbox_pending WHERE seq = ?", (seq,))
        return bitmap.decode(rows[0][0], count) if rows else 0

    def _set_open(self, seq: int, count: int, bits: Bitmap) -> None:
        if bits:
            self._store.run(
                "UPDATE ciphermq_inbox_pending SET open = ? WHERE seq = ?",
                (bitmap.encode(bits, count), seq),
            )
        else:
            self._store.run("DELETE FROM ciphermq_inbox_pending WHERE seq = ?", (seq,))

    def restore(self, done: Callable[[DeliveryInfo], Bitmap]) -> None:
        """At startup, make all pending messages due, because the process that held them has ended.

        `done` returns the done messages of a batch.
        """
        if self._count_key_columns() == 1:
            with self._store.transaction():
                for statement in _REKEY_REJECTED:
                    self._store.run(statement)
        for batch in self._read_batches():
            # Release 2.0.0b2 stored a message twice if it also arrived through a retry queue. If
            # the other copy is done by now, mark this copy as finished too.
            with suppress(DuplicateConflict):
                if stale := done(batch.origin) & batch.pending:
                    with self._store.transaction():
                        self.finish(batch.seq, batch.messages, stale)
            due = _Due(0.0, batch.seq, batch.pending, batch.origin.batch_id)
            self._due[batch.queue].append(due)

    def _count_key_columns(self) -> int:
        """Return how many columns form the primary key of the table of rejected messages."""
        columns = self._store.ask("PRAGMA table_info(ciphermq_inbox_rejected)")
        return sum(bool(in_key) for *_, in_key in columns)

    def _read_batches(self) -> Iterator[_PendingBatch]:
        """Yield all stored batches, oldest first."""
        for seq, queue, count, opened, origin in self._store.ask(
            "SELECT seq, queue, count, open, origin FROM ciphermq_inbox_pending ORDER BY seq"
        ):
            pending = bitmap.decode(opened, count)
            yield _PendingBatch(seq, queue, count, pending, _decode_origin(origin))

    def has_pending(self) -> bool:
        """Whether any stored message is neither done nor rejected."""
        return bool(self._store.ask("SELECT 1 FROM ciphermq_inbox_pending LIMIT 1"))

    def holds(self, seq: int, origin: DeliveryInfo) -> bool:
        """Return whether the row `seq` has pending messages of this batch."""
        rows = self._store.ask("SELECT origin FROM ciphermq_inbox_pending WHERE seq = ?", (seq,))
        return bool(rows) and _decode_origin(rows[0][0]).batch_id == origin.batch_id

    # --- delivering -------------------------------------------------------------------------

    def next_due(self, queue: str) -> float | None:
        """Return when the next pending batch of `queue` is due, or None if there is none."""
        heap = self._due[queue]
        return heap[0].at if heap else None

    def take(self, queue: str, flusher: AckFlusher) -> Batch | None:
        """Take the next pending batch of `queue` that is due, or return None if there is none."""
        heap = self._due[queue]
        while heap and heap[0].at <= self._delay_clock():
            due = heapq.heappop(heap)
            stored = self._read_content(due.seq)
            if stored is None:  # the receiver that had the batch before has finished it meanwhile
                continue
            bits = due.bits & stored.pending
            if bits and stored.origin.batch_id == due.batch_id:
                most = max(bitmap.by_level(stored.tries, bits))
                origin = msgspec.structs.replace(stored.origin, redelivered=True, redeliveries=most)
                settling = BatchAcks(
                    origin, bits, PendingDelivery(self, due.seq, origin, flusher), flusher
                )
                return Batch(body.decode(stored.plaintext), origin, settling)
        return None

    def _read_content(self, seq: int) -> _PendingContent | None:
        rows = self._store.ask(
            "SELECT open, tries, origin, plaintext FROM ciphermq_inbox_pending WHERE seq = ?",
            (seq,),
        )
        if not rows:
            return None
        opened, tries, encoded, plaintext = rows[0]
        origin = _decode_origin(encoded)
        pending = bitmap.decode(opened, origin.count)
        return _PendingContent(origin, pending, _levels(tries, origin.count), plaintext)

    def now(self) -> float:
        """Return the time on the clock that measures delays."""
        return self._delay_clock()

    def deliver_at(self, at: float, seq: int, origin: DeliveryInfo, bits: Bitmap) -> None:
        """Schedule messages that no receiver holds any more for delivery at the time `at`."""
        queue = origin.queue
        heapq.heappush(self._due[queue], _Due(at, seq, bits, origin.batch_id))
        for wake in self._wakers[queue]:
            wake()

    @contextmanager
    def waiting(self, queue: str, wake: Callable[[], None]) -> Iterator[None]:
        """During the block, `wake` is called when `next_due` of `queue` may have changed."""
        self._wakers[queue].append(wake)
        try:
            yield
        finally:
            self._wakers[queue].remove(wake)

    # --- failed messages ---------------------------------------------------------------------

    def again(
        self, seq: int, origin: DeliveryInfo, bits: Bitmap, delay: float | None = None
    ) -> Bitmap:
        """Redeliver these messages after `delay` seconds, or after a back-off if `delay` is None.

        Messages that have used up their attempts are rejected instead. Returns the rejected
        messages.
        """
        rejected = 0
        with self._store.transaction():
            if not self.holds(seq, origin):
                return 0
            levels = self._tries(seq, origin.count)
            bitmap.raise_levels(levels, bits)
            tries = {level: bitmap.encode(those, origin.count) for level, those in levels.items()}
            self._store.run(
                "UPDATE ciphermq_inbox_pending SET tries = ? WHERE seq = ?", (_encode(tries), seq)
            )
        policy = RetryPolicy(origin.queue, origin.max_tries)
        for level, those in bitmap.by_level(levels, bits).items():
            if isinstance(verdict := policy.after(level, delay), Reject):
                self.reject(seq, origin, those, verdict.reason, f"requeued {level} times")
                rejected |= those
            else:
                self.deliver_at(self._delay_clock() + verdict.delay, seq, origin, those)
        return rejected

    def reject(
        self, seq: int, origin: DeliveryInfo, bits: Bitmap, reason: str, detail: str
    ) -> None:
        """Never deliver these messages again, but retain them for the operator."""
        now_ms = int(self._clock() * 1000)
        with self._store.transaction():
            if not self.holds(seq, origin):  # another delivery has completed the batch
                return
            rows = self._store.ask(
                "SELECT plaintext FROM ciphermq_inbox_pending WHERE seq = ?", (seq,)
            )
            messages = body.decode(rows[0][0])
            for index in bitmap.indices(bits):
                self._store.run(
                    "INSERT OR REPLACE INTO ciphermq_inbox_rejected VALUES (?, ?, ?, ?, ?, ?, ?)",
                    (
                        ids.message_id(origin.batch_id, index),
                        origin.sender or "",
                        queue_of(origin) if retry_queue_of(origin) else origin.queue,
                        reason,
                        detail,
                        now_ms,
                        messages.payload(index),
                    ),
                )
            self._mark(origin, bits)

    def rejected(self) -> Iterator[Rejected]:
        """Yield all rejected messages, oldest first."""
        for row in self._store.ask(
            "SELECT * FROM ciphermq_inbox_rejected ORDER BY at_ms, message_id"
        ):
            yield Rejected(*row)

    def rejected_among(self, origin: DeliveryInfo, bits: Bitmap) -> Bitmap:
        """Return which of the done messages `bits` were rejected."""
        rows = self._store.ask(
            "SELECT message_id, queue FROM ciphermq_inbox_rejected"
            " WHERE message_id BETWEEN ? AND ? AND sender = ?",
            (
                ids.message_id(origin.batch_id, 0),
                ids.message_id(origin.batch_id, origin.count - 1),
                origin.sender or "",
            ),
        )
        queues = queue_of(origin), retry_queue_of(origin)
        return bits & bitmap.of(
            ids.parse_message_id(message_id)[1]
            for message_id, queue in rows
            if has_named_queue(origin) or queue.removeprefix(ids.DEAD_PREFIX) in queues
        )

    def _tries(self, seq: int, count: int) -> Levels:
        rows = self._store.ask("SELECT tries FROM ciphermq_inbox_pending WHERE seq = ?", (seq,))
        return _levels(rows[0][0], count) if rows else {}


def _levels(tries: bytes, count: int) -> Levels:
    return {level: bitmap.decode(bits, count) for level, bits in _decode_tries(tries).items()}


class PendingDelivery:
    """Settles messages whose payloads the Inbox has stored. It implements `acks.DeliveryHolder`.

    The broker has already deleted these messages, so they are settled in the Inbox instead.
    """

    __slots__ = ("_flusher", "_kept", "_origin", "_seq")

    lost = False
    """Always False, because a lost connection to the broker doesn't affect stored messages."""

    def __init__(
        self, kept: PendingMessages, seq: int, origin: DeliveryInfo, flusher: AckFlusher
    ) -> None:
        self._flusher = flusher
        self._kept = kept
        self._seq = seq
        self._origin = origin

    @property
    def is_stored(self) -> bool:
        """Whether the Inbox still stores unfinished messages of this batch.

        If so, the batch's record is intact, because pruning skips such batches.
        """
        return self._kept.holds(self._seq, self._origin)

    def ack(self, bits: Bitmap) -> None:
        """Do nothing, because the Inbox has already committed these messages as done."""

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        """Deliver these messages again later, or without `requeue`, store them as rejected."""
        if requeue:
            self.requeue_later(bits, delay=None, tried=True)
        else:
            self._kept.reject(self._seq, self._origin, bits, reason, detail)

    def requeue_later(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """Deliver these messages again later, with or without counting a delivery attempt."""
        if tried:
            rejected = self._kept.again(self._seq, self._origin, bits, delay)
            self._flusher.receipt(self._origin, rejected, rejected=True)
        else:
            at = self._kept.now() + delay if delay else 0.0
            self._kept.deliver_at(at, self._seq, self._origin, bits)

    def note_waiting(self, bits: Bitmap, waits_for: WaitsFor) -> None:
        """Do nothing, because the broker no longer has these messages."""

    def release(self, bits: Bitmap) -> None:
        """Leave these messages to the next receiver."""
        self._kept.deliver_at(0.0, self._seq, self._origin, bits)
