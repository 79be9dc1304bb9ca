"""The Inbox: makes the effect of a message happen exactly once.

The broker delivers at least once: after a crash between its work and its ack, a receiver gets the
message again. The Inbox remembers in a SQLite database what is done: a row for each batch with a
bitmap, keyed by verified sender and batch id. Messages that are done are acked and counted, and the
application doesn't get them again.

A crash could still come between the work and the note that it is done. So both are one transaction:
the application writes its effect into the same database::

    with inbox.transaction(message) as db:
        db.execute("INSERT INTO payments ...")

Either both are committed or neither is. An effect outside of that transaction (a mail, a request to
another machine) happens at least once, with or without an Inbox.

With `store_payloads`, a batch's opened payloads are committed before any of it is delivered. The
batch is then acked at once, and the broker may delete it. Pending messages are delivered again
after a crash, in order.

A hostile broker can keep a batch and deliver it again at any time, so done batches are remembered
forever, in some 40 bytes each (`inbox_store`). The user may set a limit: then older batches are
refused, because they might have been done.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple, Self

from ciphermq._common import disk, limits
from ciphermq._common.clock import from_source
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import inbox_store
from ciphermq.client.receiving.acks import AckFlusher, BatchAcks, DeliveryHolder, DeliveryInfo
from ciphermq.client.receiving.inbox_store import InboxTables
from ciphermq.client.receiving.messages import Batch, Message
from ciphermq.client.receiving.pending import PendingDelivery, PendingMessages, Rejected
from ciphermq.client.sqlite import SqliteStore
from ciphermq.errors import (
    AlreadyDone,
    BatchError,
    BatchTooOld,
    DuplicateConflict,
    InboxError,
    PartlyDone,
    UsageError,
)
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.body import Messages

STORE_PRUNE: Final = 3600.0  # limit
"""How often an Inbox deletes ids that are older than any message can be."""


_log = get_logger("client")


class UnsealedBatch(NamedTuple):
    """A batch that was opened and not delivered yet."""

    messages: Messages
    origin: DeliveryInfo
    live: Bitmap
    delivery: DeliveryHolder


class Inbox:
    """Remembers in SQLite which messages are done, so that each has its effect exactly once.

    Give it to `Client.receiver`, and write each effect inside `transaction`. Use it in the thread
    and the process that made it. Several processes may share its file, except with
    `store_payloads`. Leaving its `with` block closes it.

    Args:
        where: A file for the Inbox alone, created if needed, or the application's own connection.
            That keeps its settings, which decide how durable a commit is.
        store_payloads: Store opened messages until they are done, and ack them to the broker at
            once. They are readable in the database.
        timeout: How long to wait for another process that is writing to the file.
        remember: How long done messages are remembered, at least a day. Older batches become dead
            letters, done or not. None: forever.
        clock: Returns the time in seconds since 1970.

    Attributes:
        duplicates: The number of duplicate messages that it has filtered out since it was opened.

    Raises:
        InboxError: The database can't be used, or another process has it open with
            `store_payloads`.
        UsageError: `remember` is less than a day.
    """

    def __init__(
        self,
        where: str | Path | sqlite3.Connection,
        *,
        store_payloads: bool = False,
        timeout: Seconds = limits.STORE_TIMEOUT,
        remember: Seconds | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.store_payloads = store_payloads
        self.duplicates = 0
        """Messages that were filtered out as duplicates."""
        self._clock = from_source(clock)
        self._lock: int | None = None
        try:
            self._store = SqliteStore(
                where,
                name="inbox",
                schema=inbox_store.SCHEMA,
                failure=InboxError,
                timeout=to_seconds(timeout),
                claim=self._claim if store_payloads else None,
            )
        except BaseException:
            self._unclaim()
            raise
        # Delays must not depend on changes of the clock.
        self._passing = from_source(time.monotonic if clock is time.time else clock)
        self._kept = PendingMessages(self._store, self._clock, self._passing, self._mark)
        try:
            self._rows = InboxTables(
                self._store, self._clock, to_seconds(remember), self._kept.finish
            )
            if store_payloads:
                self._kept.restore()
            self.prune()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the file. An application's own connection stays open."""
        self._store.close()
        self._unclaim()

    def _claim(self, path: Path) -> None:
        self._lock = _lock(path)

    def _unclaim(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- the application's side -----------------------------------------------------------

    @contextmanager
    def transaction(self, *work: Message | Batch) -> Iterator[sqlite3.Connection]:
        """Commit the writes of a `with` block together with the record that `work` is done.

        The block must neither commit nor roll back. If it raises, its writes are rolled back.
        Inside the block, a batch has only the messages that are not done yet.

        Args:
            *work: The messages and batches whose effect the block writes.

        Yields:
            The database connection, inside a transaction.

        Raises:
            AlreadyDone: All of `work` was done before, for example by a receiver that shares this
                Inbox. The block doesn't run, and the messages are acked.
            PartlyDone: A `Message` was done before, and other `work` was not. The block doesn't
                run, since it would repeat that message's effect. What was done is acked.
            InboxError: The Inbox can't be written.
            UsageError: A message came through another Inbox, a transaction is open already, or the
                block has committed or rolled back.
        """
        for each in work:
            if each.settling.memory not in (None, self):
                raise UsageError("a message was received with another Inbox than this one")
        asked = [each.bits for each in work]
        fresh: list[Bitmap] = []
        taken: dict[tuple[str, str | None, bytes], Bitmap] = {}
        with self._store.transaction() as connection:
            done = [each.bits & self._rows.done(each.settling.origin) for each in work]
            # A batch leaves out what is done. The block can't tell that of a single message.
            partly = done != asked and any(
                bits and isinstance(each, Message) for each, bits in zip(work, done, strict=True)
            )
            for each, bits in zip(work, done, strict=True) if not partly else ():
                origin = each.settling.origin
                batch = inbox_store.queue_of(origin), origin.sender, origin.batch_id
                # Two deliveries may have brought the same message.
                fresh.append(each.bits & ~bits & ~taken.get(batch, 0))
                taken[batch] = taken.get(batch, 0) | fresh[-1]
                if isinstance(each, Batch):
                    each.narrow(fresh[-1])
            if any(fresh):
                yield connection
                for each, bits in zip(work, fresh, strict=True):
                    if bits:
                        self._mark(each.settling.origin, bits)
        if partly:
            for each, bits in zip(work, done, strict=True):
                each.settling.forget(bits)
            raise PartlyDone(
                "another receiver that shares this Inbox has completed some of these messages: "
                "give each a transaction of its own"
            )
        for each, bits, before in zip(work, fresh, asked, strict=True):
            each.settling.committed |= bits
            each.settling.forget(before & ~bits)
        if not any(fresh):
            raise AlreadyDone(
                f"{', '.join(map(str, work))}: another receiver that shares this Inbox has "
                "completed it"
            )

    def apply(self, work: Message | Batch, effect: Callable[[sqlite3.Connection], object]) -> bool:
        """Call `effect` inside a `transaction`, unless `work` is already done.

        Args:
            work: A message or a batch.
            effect: Called with the database connection. If it raises, its writes are rolled back.

        Returns:
            True if the effect was committed, False if the work was done before.

        Raises:
            InboxError: The Inbox can't be written.
            UsageError: The work came through another Inbox, a transaction is open already, or
                `effect` has committed or rolled back.
        """
        try:
            with self.transaction(work) as connection:
                effect(connection)
        except AlreadyDone:
            return False
        return True

    def rejected(self) -> Iterator[Rejected]:
        """List the stored messages that were rejected, or have used up their delivery attempts.

        With `store_payloads` the broker has deleted them already, so they are not among its dead
        letters.

        Returns:
            An iterator of `Rejected`.

        Raises:
            InboxError: The Inbox can't be read.
        """
        return self._kept.rejected()

    def prune(self) -> int:
        """Forget the batches that are older than `remember`. The Inbox also does this by itself.

        Returns:
            The number of forgotten batches.

        Raises:
            InboxError: The Inbox can't be written.
        """
        self._pruned_at = self._clock()
        return self._rows.prune()

    # --- the receiver's side ---------------------------------------------------------------

    def admit(self, arrivals: Sequence[UnsealedBatch], teller: AckFlusher) -> list[Batch]:
        """Filter opened batches: ack and count the duplicates, and return the rest.

        A batch that reuses another's id, or that may have been forgotten, becomes a dead letter.

        Internal: for CipherMQ's own use.

        Args:
            arrivals: The opened batches.
            teller: Collects the receiver's acks.

        Returns:
            The batches to deliver to the application.

        Raises:
            InboxError: The Inbox can't be used.
        """
        if not 0 <= self._clock() - self._pruned_at < STORE_PRUNE:
            self.prune()
        admitted = []
        # A payload that came in chunks stays with the broker until its message is done.
        for kept, some in groupby(
            arrivals, lambda each: self.store_payloads and not each.messages.in_pieces
        ):
            group = list(some)
            admitted += self._keep(group) if kept else self._filter(group, teller)
        batches = []
        for arrival, fresh, seq in admitted:
            known = arrival.live & ~fresh
            self.duplicates += known.bit_count()
            delivery = arrival.delivery
            if seq is not None:
                delivery.ack(arrival.live)
                delivery = PendingDelivery(self._kept, seq, arrival.origin)
            elif known:
                delivery.ack(known)
            if fresh:
                settling = BatchAcks(arrival.origin, fresh, delivery, teller)
                batches.append(Batch(arrival.messages, arrival.origin, settling))
        return batches

    def knows(self, arrival: UnsealedBatch) -> bool:
        """Check a batch before its large payload is fetched.

        Internal: for CipherMQ's own use.

        Args:
            arrival: The opened batch.

        Returns:
            Whether `admit` would deliver nothing of it.
        """
        try:
            return not arrival.live & ~self._rows.admitted(arrival.origin)
        except (DuplicateConflict, BatchTooOld):
            return True

    def _filter(
        self, arrivals: Sequence[UnsealedBatch], teller: AckFlusher
    ) -> list[tuple[UnsealedBatch, Bitmap, int | None]]:
        admitted: list[tuple[UnsealedBatch, Bitmap, int | None]] = []
        for arrival in arrivals:
            try:
                fresh = arrival.live & ~self._rows.admitted(arrival.origin)
                # The tables know a batch only once a message of it is done.
                if teller.holds_another(arrival.origin):
                    raise DuplicateConflict(
                        f"{arrival.origin.sender or 'somebody'} has given two batches one id"
                    )
            except (DuplicateConflict, BatchTooOld) as error:
                _refuse(arrival, error)
            else:
                # Delivered twice at the same time, by a broker that redelivered too early or is
                # hostile. When it comes again, it will be known.
                twin = fresh & teller.unacked(arrival.origin)
                if twin:
                    arrival.delivery.nack(twin, requeue=True, reason="", detail="")
                rest = arrival._replace(live=arrival.live & ~twin)
                admitted.append((rest, fresh & ~twin, None))
        return admitted

    def _keep(
        self, arrivals: Sequence[UnsealedBatch]
    ) -> list[tuple[UnsealedBatch, Bitmap, int | None]]:
        admitted: list[tuple[UnsealedBatch, Bitmap, int | None]] = []
        with self._store.transaction():
            for arrival in arrivals:
                try:
                    fresh = arrival.live & ~self._rows.admitted(arrival.origin)
                except (DuplicateConflict, BatchTooOld) as error:
                    _refuse(arrival, error)
                    continue
                seq = self._mark(arrival.origin, 0)
                if seq is not None:  # otherwise all of it is done
                    fresh = self._kept.add(seq, arrival.origin, arrival.messages, fresh)
                admitted.append((arrival, fresh, seq))
        return admitted

    def finish(self, done: Sequence[tuple[BatchAcks, Bitmap]]) -> None:
        """Commit in one transaction that messages are done.

        Internal: for CipherMQ's own use.

        Args:
            done: The ack state of each batch, with its done messages.

        Raises:
            InboxError: The Inbox can't be written.
        """
        with self._store.transaction():
            for settling, bits in done:
                # Another receiver has done another batch of that id meanwhile. That fault of the
                # sender must not undo the commit of the other messages.
                with suppress(DuplicateConflict):
                    self._mark(settling.origin, bits)

    def next_due(self, queue: str) -> float | None:
        """Look up when a stored batch is to be delivered again.

        Internal: for CipherMQ's own use.

        Args:
            queue: The queue that it came from.

        Returns:
            The seconds until then, or None if no batch waits.
        """
        at = self._kept.next_due(queue) if self.store_payloads else None
        return None if at is None else max(0.0, at - self._passing())

    def waiting(self, queue: str, wake: Callable[[], None]) -> AbstractContextManager[None]:
        """Watch for changes of `next_due`.

        Internal: for CipherMQ's own use.

        Args:
            queue: The queue.
            wake: Called when the result may have changed.

        Returns:
            A context manager. The watch lasts for its block.
        """
        return self._kept.waiting(queue, wake)

    def take(self, queue: str, teller: AckFlusher) -> Batch | None:
        """Take the next stored batch that is due.

        Internal: for CipherMQ's own use.

        Args:
            queue: The queue that it came from.
            teller: Collects the receiver's acks.

        Returns:
            The batch, or None if none is due.
        """
        return self._kept.take(queue, teller) if self.store_payloads else None

    def _mark(self, origin: DeliveryInfo, bits: Bitmap) -> int | None:
        return self._rows.mark(origin, bits)


def _refuse(arrival: UnsealedBatch, error: BatchError) -> None:
    _log.warning(
        "the inbox refuses a batch, which becomes a dead letter",
        queue=arrival.origin.queue,
        messages=arrival.live.bit_count(),
        code=error.code,
        reason=str(error),
    )
    arrival.delivery.nack(arrival.live, requeue=False, reason=error.code, detail="")


def _lock(path: Path) -> int:
    try:
        return disk.claim(path.with_name(path.name + ".lock"))
    except BlockingIOError as error:
        raise InboxError(
            f"the inbox {path} stores payloads and another process has it open: stop that one, "
            "or share an inbox that doesn't store payloads"
        ) from error
