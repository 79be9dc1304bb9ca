"""Limits how many of an Outbox's messages for one destination (route) may lack a receipt.

Counting the messages reads all rows of a route, and a counter in a table would make transactions
wait for each other. So a process caches each count for a while. The more rows it had to read for a
count, the longer it reuses that count.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.retained import recovered
from ciphermq.client.sending.sealing import Route
from ciphermq.crypto.pki import dates
from ciphermq.database.index_hints import in_index
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import OutboxFull
from ciphermq.protocol import ids

IF_WAITING: Final = "Is a relay running, and what does it log?"
IF_SENT: Final = "Is a receiver running, with the right to publish receipts?"

_COUNT_AFTER_MS: Final = 5000
_MS_PER_DELAYED_ROW: Final = 50
_LONGEST_REUSE_MS: Final = 3_600_000
"""Delayed messages can wait for months, and are no sign of a growing backlog. So a count is reused
for 50 ms for each delayed row that it has read, up to an hour, while its allowance lasts.
"""
_COUNT_PARTS: Final = 16
"""A process counts the messages again once it has used 1/16 of the free capacity that its last
count found.
"""
_ROWS_PER_MESSAGE: Final = 1000
"""Counting a route's messages reads all of its rows. To bound that cost, a process may add one
message for every 1000 rows that its last count has read before it counts again, even if the Outbox
is nearly full.
"""
_ROWS_PER_MS: Final = 200
"""If counting the messages finds the Outbox full, that result is cached, and for longer if the
count was expensive: one millisecond for every 200 rows that it has read.
"""
_MOST_ROUTES: Final = 10_000

_OWED: Final = (
    "FROM ciphermq_outbox_waiting WHERE route = $1::bigint AND id >= $2::bytea"
    f" AND {in_index('receipts = 1')}"
)


@dataclass(slots=True)
class _RouteCount:
    at_ms: int
    lasts_ms: int
    allowed: int = 0
    """How many messages may be added before they must be counted again."""
    refusal: str = ""
    refusal_if_pending: str = ""
    """The error message for an ordering key that already has pending messages, or empty if such
    keys are not refused.
    """


class OutboxCapacity:
    """Checks the limit on messages without a receipt, using a cached count for each route.

    Threads may share this object. A race between them only causes an extra count.
    """

    def __init__(self) -> None:
        self._counts: dict[object, _RouteCount] = {}
        """The cached counts. They are keyed by the route's receivers, exchange and routing key, and
        not by its number, because SQLite reuses a number after a rollback or a restore.
        """

    def has_allowance(self, route: Route, now_ms: int, *, keyed: bool) -> bool:
        """Return whether the route's cached count allows a message, so that it needs no `check`."""
        known = self._usable_count(_names(route, keyed), now_ms)
        return known is not None and not (known.refusal or known.refusal_if_pending)

    def check(
        self, number: int, route: Route, most: int, now_ms: int, key: bytes | None = None
    ) -> Operation[None]:
        """Raise `OutboxFull` if `most` messages of this route lack a receipt.

        Messages with an ordering `key` are counted separately, so that a stuck key doesn't block
        messages without a key. Until twice `most` is reached, a key that has no pending messages is
        still accepted, so that a stuck key doesn't block other keys either.
        """
        keyed = key is not None
        names = _names(route, keyed)
        if (known := self._usable_count(names, now_ms)) is None:
            if len(self._counts) >= _MOST_ROUTES:
                self._counts = {}
            count = _count_keyed if keyed else _count
            known = self._counts[names] = yield from count(number, route, most, now_ms)
        if known.refusal:
            raise OutboxFull(known.refusal)
        if key is not None and known.refusal_if_pending:
            last = yield from key_order.last_pending(route, key)
            if last is not None and last >= (yield from recovered.counted_from(number)):
                raise OutboxFull(known.refusal_if_pending)

    def use(self, route: Route, messages: int, *, keyed: bool = False) -> None:
        """Subtract newly added messages from the route's cached allowance."""
        if (known := self._counts.get(_names(route, keyed))) is not None:
            known.allowed -= messages

    def _usable_count(self, names: object, now_ms: int) -> _RouteCount | None:
        """Return a route's cached count, or None if the messages must be counted again."""
        known = self._counts.get(names)
        if known is None or not 0 <= now_ms - known.at_ms < known.lasts_ms:
            return None
        return known if known.refusal or known.allowed > 0 else None


def _names(route: Route, keyed: bool) -> object:
    return route.to, route.exchange, route.routing_key, keyed


def _allowing(left: int, rows: int, now_ms: int, delayed: int = 0) -> _RouteCount:
    allowed = max(left // _COUNT_PARTS, rows // _ROWS_PER_MESSAGE)
    reuse_ms = min(delayed * _MS_PER_DELAYED_ROW, _LONGEST_REUSE_MS)
    return _RouteCount(now_ms, max(_COUNT_AFTER_MS, reuse_ms), allowed)


def _refusing(refusal: str, rows: int, now_ms: int) -> _RouteCount:
    return _RouteCount(now_ms, min(_COUNT_AFTER_MS, rows // _ROWS_PER_MS), refusal=refusal)


def _count_keyed(number: int, route: Route, most: int, now_ms: int) -> Operation[_RouteCount]:
    rows = count = yield from key_order.count(number)
    least_id = b""
    # Messages that `retry` or `resend` has put back don't count towards the limit, so count only
    # the ids after theirs. More may be put back between our statements, so read that lower bound
    # again after each count.
    while count >= most and least_id != (least_id := (yield from recovered.counted_from(number))):
        count = yield from key_order.count(number, least_id)
    if count < most:
        return _allowing(most - count, rows, now_ms)
    refused = "keys with pending messages" if count < 2 * most else "at twice that, all keys"
    refusal = (
        f"the outbox holds {count} messages with a key for {route.routing_key or route.to[0]!r}; "
        f"max_messages is {most}, so {refused} are refused. `ciphermq outbox status` names the "
        "messages that they wait for"
    )
    full = _refusing(refusal, rows, now_ms)
    if count >= 2 * most:
        return full
    allowed = _allowing(2 * most - count, rows, now_ms).allowed
    return _RouteCount(now_ms, full.lasts_ms, allowed, refusal_if_pending=refusal)


class _OwedTotals(NamedTuple):
    """The totals of a route's waiting rows that ask for a receipt."""

    rows: int
    messages: int
    sent_messages: int
    most_attempts: int
    delayed_rows: int
    oldest_id: bytes

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        rows, messages, sent, attempts, delayed, oldest_id = row
        return cls(rows, messages, sent or 0, attempts or 0, delayed, oldest_id or b"")


def _read_totals(number: int, least_id: bytes, now_ms: int) -> Operation[_OwedTotals]:
    counting = (
        "SELECT count(*), coalesce(sum(count - settled), 0)::bigint,"
        " sum(CASE WHEN attempts > 0 THEN count - settled ELSE 0 END)::bigint, max(attempts),"
        " count(CASE WHEN due_ms > $3::bigint THEN 1 END),"
        f" (SELECT id {_OWED} ORDER BY seq LIMIT 1) {_OWED}"
    )
    (row,) = yield Sql(counting, number, least_id, now_ms)
    return _OwedTotals.from_row(row)


def _count(number: int, route: Route, most: int, now_ms: int) -> Operation[_RouteCount]:
    least_id = b""
    # `everything` shows what a count costs. `counted` leaves out the messages that were put back.
    everything = counted = yield from _read_totals(number, least_id, now_ms)
    while counted.messages >= most and least_id != (
        least_id := (yield from recovered.counted_from(number))
    ):
        counted = yield from _read_totals(number, least_id, now_ms)
    if counted.messages < most:
        return _allowing(most - counted.messages, everything.rows, now_ms, everything.delayed_rows)
    why = (
        f"{counted.sent_messages} of them were sent, up to {counted.most_attempts} times. {IF_SENT}"
        if counted.sent_messages
        else f"None of them was sent. {IF_WAITING}"
    )
    since = dates.to_text(min(now_ms, ids.made_ms(counted.oldest_id)))
    refusal = (
        f"the outbox holds {counted.messages} messages without a receipt for "
        f"{route.routing_key or route.to[0]!r}, the oldest added on {since}; max_messages is "
        f"{most}. {why}"
    )
    return _refusing(refusal, everything.rows, now_ms)
