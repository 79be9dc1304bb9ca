"""Stores the sequence numbers of each route's messages, with which receivers notice a loss.

Each batch tells its receiver which earlier numbers the broker has confirmed. A receiver that lacks
one of those numbers reports a gap. So the numbers that were never confirmed must be recorded as
*dropped*, and later batches leave them out.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple, Self

import msgspec

from ciphermq._common.clock import now_ms
from ciphermq.client.outbox import marks
from ciphermq.client.outbox.outcomes import numbers
from ciphermq.client.outbox.store import RelayDatabase
from ciphermq.database.operations import Operation, Rows, Sql, for_rows
from ciphermq.errors import StoreError
from ciphermq.protocol import spans
from ciphermq.protocol.numbering import MAX_CONFIRMED, began_ms, new_stream
from ciphermq.protocol.spans import Spans

_NUMBERS_PER_MS: Final = 1000
"""An upper bound on how many sequence numbers a route's messages use in a millisecond, on average.

After the database is restored from a backup, the relay doesn't know which numbers it has used, and
a number that is used twice would hide a lost message. So the relay skips ahead, to the sequence's
age in milliseconds multiplied by this rate. It can't start a new sequence instead, because a
receiver would then not notice if the old sequence's last batches were lost.

The relay skips only if there may have been a restore. That is because each batch lists the
confirmed numbers in at most `MAX_CONFIRMED` ranges, and each skip adds a range.
"""

_RANGES: Final = re.compile(r"([0-9]{1,18}, [0-9]{1,18}(, |\Z))*")

_NOTE_STREAMS: Final = (
    "INSERT INTO ciphermq_outbox_stream (route, stream, next_number, since) SELECT *, 1"
    " FROM unnest($1::bigint[], $2::bytea[], $3::bigint[]) AS t (route, stream, next_number)"
    " WHERE true"  # without a WHERE, SQLite parses ON CONFLICT as part of a join
    " ON CONFLICT (route) DO UPDATE SET next_number = excluded.next_number"
)


class RouteStream(NamedTuple):
    """The state of the sequence numbers that a route's messages get."""

    id: bytes
    next: int
    confirmed: Spans
    least: int = 0
    """The lowest sequence number that a new message may get. It makes the numbering skip ahead
    after a restore: see `_NUMBERS_PER_MS`.
    """


class StoredStream(msgspec.Struct):
    """A route's sequence numbers, as stored in the tables."""

    id: bytes
    since: int = 1
    dropped: Spans = ()
    next: int = 1
    sealed: dict[int, int] = msgspec.field(default_factory=dict)
    """For each stored, unconfirmed batch whose messages are numbered, its first sequence number.
    The dict's key is the batch's `seq`.
    """

    @classmethod
    def from_rows(cls, rows: Rows) -> Self:
        """Decode the rows of `read`. Each repeats the stream's columns, and may add a batch."""
        stream, since, dropped, following, _, _ = rows[0]
        sealed = {seq: first for *_, seq, first in rows if first}
        return cls(stream, since, _ranges(dropped), following, sealed)

    def numbering(self, confirmed: Container[int], restored_ms: int) -> tuple[RouteStream, bool]:
        """Return the numbering for the next batch, and whether a numbered batch is unconfirmed.

        `confirmed` has the `seq` of the stored batches that the broker has confirmed by now.
        `restored_ms` is the result of `last_restore`.
        """
        unconfirmed = [first for seq, first in self.sealed.items() if seq not in confirmed]
        end = min(unconfirmed, default=self.next)
        known = spans.without(spans.of([(self.since, end)]), self.dropped)
        least = (restored_ms - began_ms(self.id)) * _NUMBERS_PER_MS
        return RouteStream(self.id, self.next, known, least), bool(unconfirmed)


def read(route: int) -> Operation[StoredStream]:
    """Return a route's stored sequence numbers, or a new sequence if it has none."""
    rows = yield Sql(
        "SELECT stream, since, dropped, t.next_number, seq, first_number"
        " FROM ciphermq_outbox_stream t LEFT JOIN ciphermq_outbox_sealed s"
        " ON s.route = t.route AND first_number > 0 WHERE t.route = $1::bigint",
        route,
    )
    return StoredStream.from_rows(rows) if rows else StoredStream(new_stream(now_ms()))


def _ranges(dropped: str) -> Spans:
    """Parse the column `dropped`: the start and end of each skipped range of sequence numbers."""
    if _RANGES.fullmatch(dropped) is None:
        raise StoreError("the outbox has a damaged stream: restore it from a backup")
    ends = [int(each) for each in dropped.split(", ") if each]
    return spans.of(zip(ends[::2], ends[1::2], strict=True))


def storing(streams: Mapping[int, RouteStream]) -> Sql | None:
    """Return the statement for `together` that stores these routes' next sequence numbers."""
    return for_rows(_NOTE_STREAMS, [(route, it.id, it.next) for route, it in streams.items()])


def last_restore(database: RelayDatabase) -> Operation[int]:
    """Return when a relay last found that the database may have been restored from a backup.

    If this relay finds that now, the present time is stored and returned.
    """
    is_new = yield from database.may_be_restored()
    at_ms, now = (yield from marks.read(marks.RESTORED)), now_ms()
    if is_new or not isinstance(at_ms, int) or at_ms > now:
        yield from marks.store(marks.RESTORED, at_ms := now)
    return at_ms


# --- dropping numbers ---------------------------------------------------------------------------


class DroppedNumbers(NamedTuple):
    """The columns that say which of a route's used numbers its batches list as confirmed."""

    since: int
    """The lowest number that is listed."""
    dropped: Spans
    """The ranges that are left out."""

    def adding(self, span: tuple[int, int]) -> DroppedNumbers:
        """Return the columns after the numbers of `span` have been dropped too.

        A batch lists at most `MAX_CONFIRMED` ranges, so the oldest ones are then no longer listed.
        """
        dropped = spans.of([*self.dropped, span])
        if len(dropped) < MAX_CONFIRMED:
            return DroppedNumbers(self.since, dropped)
        _, end = dropped[-MAX_CONFIRMED]
        return DroppedNumbers(max(self.since, end), dropped[1 - MAX_CONFIRMED :])


class _NumberedBatch(NamedTuple):
    """A stored batch's range of sequence numbers, and what its route has dropped so far."""

    earlier: DroppedNumbers
    span: tuple[int, int]

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        since, dropped, first, following = row
        return cls(DroppedNumbers(since, _ranges(dropped)), (first, following))


def drop_batch(route: int, seq: int) -> Operation[None]:
    """Record that the sequence numbers of the stored batch `seq` will never be confirmed.

    Later batches leave out this batch's numbers, but still report the earlier ones. Otherwise a
    broker could hide the loss of earlier batches by refusing one batch.
    """
    rows = yield Sql(
        "SELECT t.since, t.dropped, s.first_number, s.next_number"
        " FROM ciphermq_outbox_sealed s JOIN ciphermq_outbox_stream t ON t.route = s.route"
        " WHERE s.seq = $1::bigint AND s.first_number > 0",
        seq,
    )
    for batch in map(_NumberedBatch.from_row, rows):
        yield from _store_dropped(route, batch.earlier.adding(batch.span))


class _LaggingStream(NamedTuple):
    """The numbering of a route that must skip ahead."""

    earlier: DroppedNumbers
    next: int

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        since, dropped, following = row
        return cls(DroppedNumbers(since, _ranges(dropped)), following)


def skip_to(route: int, first: int) -> Operation[None]:
    """Record that a route's numbering skips from its next sequence number to `first`.

    The route's `next_number` is not advanced here, but when the batch that begins at `first` is
    stored.
    """
    rows = yield Sql(
        "SELECT since, dropped, next_number FROM ciphermq_outbox_stream"
        " WHERE route = $1::bigint AND next_number < $2::bigint",
        *(route, first),
    )
    for stream in map(_LaggingStream.from_row, rows):
        yield from _store_dropped(route, stream.earlier.adding((stream.next, first)))


def _store_dropped(route: int, columns: DroppedNumbers) -> Operation[None]:
    yield Sql(
        "UPDATE ciphermq_outbox_stream SET since = $1::bigint, dropped = $2::text"
        " WHERE route = $3::bigint",
        *(columns.since, numbers(chain.from_iterable(columns.dropped)), route),
    )
