"""The Inbox: makes the effect of a message happen exactly once.

The broker delivers at least once: after a crash between its work and its ack, a receiver gets the
message again. The Inbox remembers in a SQLite database what is done: a row for each batch with a
bitmap, keyed by verified sender and batch id. Messages that are done are acked and counted, and not
shown again.

A crash could still come between the work and the note that it is done. So both are one transaction:
the application writes its effect into the same database::

    with inbox.transaction(message) as db:
        db.execute("INSERT INTO payments ...")

Either both are committed or neither is. An effect outside of that transaction (a mail, a request to
another machine) happens at least once, with or without an Inbox.

With `store_payloads`, a batch's opened payloads are committed before any of it is shown. The batch
is then acked at once, and the broker may delete it. Pending messages are shown again after a crash,
in order.

A hostile broker can keep a batch and deliver it again at any time, so done batches are remembered
for ever, in some 40 bytes each (`inbox_store`). The user may set a limit: then older batches are
refused, because they might have been done.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import groupby
from pathlib import Path
from typing import NamedTuple, Self

from ciphermq import limits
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
    UsageError,
)
from ciphermq.keystore import disk
from ciphermq.model.bitmap import Bitmap
from ciphermq.model.body import Messages
from ciphermq.quantities import Seconds, to_seconds
from ciphermq.telemetry import get_logger

_log = get_logger("client")


class UnsealedBatch(NamedTuple):
    """A batch that was opened and not shown yet."""

    messages: Messages
    origin: DeliveryInfo
    live: Bitmap
    delivery: DeliveryHolder


class Inbox:
    """Remembers which messages are done, for one receiver or several competing ones.

    Use it in the thread that made it. Several processes may share one file; with `store_payloads`
    only one process at a time may use it.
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
        """`where`: a file for the Inbox alone, created if needed, or the application's own
        connection, which keeps its settings (above all, how durable a commit is). `timeout`:
        seconds to wait for another process that is writing. `remember`: seconds for which done
        messages are remembered, a day at least; None: for ever. Older batches are dead-lettered,
        done or not.

        Raises `InboxError` when it can't be used.
        """
        self.store_payloads = store_payloads
        self.duplicates = 0
        """Messages that were delivered again and not shown."""
        self._clock = clock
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
        self._passing = time.monotonic if clock is time.time else clock
        self._kept = PendingMessages(self._store, clock, self._passing, self._mark)
        try:
            self._rows = InboxTables(self._store, clock, to_seconds(remember), self._kept.finish)
            if store_payloads:
                self._kept.restore()
            self.prune()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the file; an application's own connection stays open."""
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
        """Commit the block's effect together with the note that `work` is done.

        Yields the database. The block must neither commit nor roll back; when it raises, its writes
        are rolled back. Inside the block, a batch shows only messages that are not done yet.

        Raises `AlreadyDone` before the block when other receivers that share this Inbox have done
        all of it. It will be acked.
        """
        for each in work:
            if each.settling.memory not in (None, self):
                raise UsageError("a message was received with another Inbox than this one")
        asked = [each.bits for each in work]
        fresh: list[Bitmap] = []
        taken: dict[tuple[str, str | None, bytes], Bitmap] = {}
        with self._store.transaction() as connection:
            for each in work:
                origin = each.settling.origin
                batch = inbox_store.queue_of(origin), origin.sender, origin.batch_id
                known = self._rows.done(origin) | taken.get(batch, 0)
                fresh.append(each.bits & ~known)
                # The same message may be there twice, from two deliveries.
                taken[batch] = known | fresh[-1]
                if isinstance(each, Batch):
                    each.narrow(fresh[-1])
            if any(fresh):
                yield connection
            for each, bits in zip(work, fresh, strict=True):
                if bits:
                    self._mark(each.settling.origin, bits)
        for each, bits, before in zip(work, fresh, asked, strict=True):
            each.settling.committed |= bits
            each.settling.forget(before & ~bits)
        if not any(fresh):
            raise AlreadyDone(
                f"{', '.join(map(str, work))}: another receiver that shares this Inbox has "
                "completed it"
            )

    def apply(self, work: Message | Batch, effect: Callable[[sqlite3.Connection], object]) -> bool:
        """`transaction` as a call: run `effect` once. Returns False when the work was already
        done."""
        try:
            with self.transaction(work) as connection:
                effect(connection)
        except AlreadyDone:
            return False
        return True

    def rejected(self) -> Iterator[Rejected]:
        """Messages that were rejected after the broker had deleted them (`store_payloads`)."""
        return self._kept.rejected()

    def prune(self) -> int:
        """Forget what is older than `remember`, and return how many batches. Also runs by
        itself."""
        self._pruned_at = self._clock()
        return self._rows.prune()

    # --- the receiver's side ---------------------------------------------------------------

    def admit(self, arrivals: Sequence[UnsealedBatch], teller: AckFlusher) -> list[Batch]:
        """The messages of `arrivals` to be shown. Those already done are acked and counted. A batch
        that reuses the id of another is refused with `DuplicateConflict`, one that may have been
        forgotten with `BatchTooOld`."""
        if not 0 <= self._clock() - self._pruned_at < limits.STORE_PRUNE:
            self.prune()
        admitted = []
        # A payload that came in pieces stays with the broker until its message is done.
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
        """Whether `admit` will show nothing of it: all of it is done, or it will be refused."""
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
            except (DuplicateConflict, BatchTooOld) as error:
                _refuse(arrival, error)
            else:
                # Delivered twice at the same time, by a broker that redelivered too early or is
                # hostile. When it comes again, it will be known.
                twin = fresh & teller.in_hand(arrival.origin)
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
        """Commit together that these messages are done (`messages.AckStore`)."""
        with self._store.transaction():
            for settling, bits in done:
                self._mark(settling.origin, bits)

    def next_due(self, queue: str) -> float | None:
        """Seconds until the next pending batch of `queue` is due; None: there is none."""
        at = self._kept.next_due(queue) if self.store_payloads else None
        return None if at is None else max(0.0, at - self._passing())

    def waiting(self, queue: str, wake: Callable[[], None]) -> AbstractContextManager[None]:
        """See `PendingMessages.waiting`."""
        return self._kept.waiting(queue, wake)

    def take(self, queue: str, teller: AckFlusher) -> Batch | None:
        """The next pending batch of `queue` that is due."""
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
