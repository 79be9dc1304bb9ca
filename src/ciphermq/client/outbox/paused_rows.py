"""Postpones the resending of messages that their receiver has paused, or is still handling.

When its pause ends, a message joins the back of its queue. So the relay treats the message as if it
were sent at that time: `again_ms` becomes the end of the pause plus the row's usual back-off. No
other column changes, because `due_ms` is authenticated, and `resend` relies on `sent_ms`.

A row is therefore *postponed* if more than its back-off lies between `sent_ms` and `again_ms`. That
state ends when a relay of any release sends the row again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.client.outbox import marks, row_locks, row_states
from ciphermq.client.outbox.resending import ReceiptEffect, Receipts, backoff_ms, backoff_sql
from ciphermq.database.index_hints import and_among
from ciphermq.database.operations import Operation, Sql, for_rows, together
from ciphermq.protocol.pause_notice import PauseNotice

_LONGEST_PAUSE_MS: Final = limits.MAX_REQUEUE_DELAY * 1000
_CLOCKS_APART_MS: Final = 2 * limits.CLOCK_SKEW * 1000

_POSTPONE: Final = (
    "UPDATE ciphermq_outbox_waiting SET again_ms = its_again"  # noqa: S608
    " FROM unnest($1::bigint[], $2::bigint[]) AS t (its_seq, its_again) WHERE seq = its_seq"
    + and_among("seq", "$1::bigint[]")
)


def queued_ms(policy: Receipts) -> str:
    """Return SQL for the time at which a sent row has joined its queue, or will after its pause."""
    return _queued_ms(backoff_ms(policy, 1))


def _queued_ms(first_ms: int) -> str:
    return f"(again_ms - {backoff_sql(first_ms)})"


def read_queued_ms() -> Operation[str]:
    """Return what `queued_ms` does, for a caller that doesn't know the relay's settings."""
    first_ms = yield from marks.read(marks.RESEND_AFTER)
    is_valid = isinstance(first_ms, int) and 0 < first_ms <= limits.CA_LIFETIME * 1000
    return _queued_ms(first_ms) if first_ms and is_valid else "sent_ms"


def use_settings(policy: Receipts) -> Operation[None]:
    """Update the setting that `read_queued_ms` uses, when a relay becomes active."""
    yield Sql(
        "UPDATE ciphermq_outbox_source SET position = $2::bigint WHERE source = $1::text",
        *(marks.RESEND_AFTER, backoff_ms(policy, 1)),
    )


class NoticedRow(NamedTuple):
    """A waiting row whose id a pause notice names."""

    seq: int
    base: bytes
    route: int
    messages: int
    attempts: int
    due_ms: int
    sent_ms: int
    again_ms: int


class Postponement(NamedTuple):
    """What a pause notice does to one row."""

    again_ms: int
    """The row's new time for resending."""
    is_news: bool
    """Whether the pause explains why other messages have no receipt yet. A punctual retry is no
    news, or one failing message could keep a lost one from being probed.
    """


def postpone(
    notice: PauseNotice,
    signed_ms: int,
    routes: Collection[int],
    policy: Receipts,
    now_ms: int,
    *,
    of_jobs: bool = False,
) -> Operation[ReceiptEffect]:
    """Apply a verified notice to the rows on `routes`, which lead to the notice's receiver.

    `of_jobs` is as in `outcomes.settle`.
    """
    # All times come from the signed notice, and none from its arrival. So a broker gains nothing by
    # replaying a notice.
    if signed_ms > now_ms + _CLOCKS_APART_MS:
        return ReceiptEffect(0)
    named, bases = "id = ANY ($1::bytea[])", list(notice.until_ms)
    busy = (yield from row_locks.lock(named, bases)) if of_jobs else set()
    changes = []
    news = latest_due_ms = 0
    for row in (yield from _read_noticed(row_locks.without(named, busy), bases)):
        if row.route in routes and (change := postponement(row, notice, signed_ms, policy)):
            changes.append((row.seq, change.again_ms))
            news += change.is_news
            latest_due_ms = max(latest_due_ms, row.due_ms if row.due_ms <= now_ms else 0)
    if changes:
        yield from together(for_rows(_POSTPONE, changes))
        yield from marks.store(marks.RESEND_AFTER, backoff_ms(policy, 1))
    return ReceiptEffect(news, latest_due_ms, is_complete=not busy)


def _read_noticed(condition: str, bases: list[bytes]) -> Operation[list[NoticedRow]]:
    rows = yield Sql(
        "SELECT seq, id, route, count, attempts, due_ms, sent_ms, again_ms"  # noqa: S608
        f" FROM ciphermq_outbox_waiting WHERE {condition}",
        bases,
    )
    return [NoticedRow(*row) for row in rows]


def postponement(
    row: NoticedRow, notice: PauseNotice, signed_ms: int, policy: Receipts
) -> Postponement | None:
    """Return how a verified notice postpones a row, or None if the row stays as it is."""
    is_sent = row.again_ms > row_states.LOST
    # In a row with several messages, one message's pause would hide the loss of another.
    if not is_sent or row.messages != 1:
        return None
    wait_ms = backoff_ms(policy, max(row.attempts, 1))
    joined_queue_ms = row.again_ms - wait_ms
    until_ms = min(notice.until_ms[row.base], signed_ms + _LONGEST_PAUSE_MS)
    if until_ms <= joined_queue_ms:  # the notice is outdated, or was replayed
        return None
    is_first = joined_queue_ms <= row.sent_ms
    has_backlog = signed_ms > joined_queue_ms + backoff_ms(policy, 1) // 2
    return Postponement(until_ms + wait_ms, is_news=is_first or has_backlog or notice.is_busy)


def is_paused(base: bytes, route: int, now_ms: int) -> Operation[bool]:
    """Return whether a row is postponed, and its receipt is not overdue yet."""
    queued = yield from read_queued_ms()
    rows = yield Sql(
        f"SELECT {queued} > sent_ms AND again_ms > $3::bigint"  # noqa: S608
        " FROM ciphermq_outbox_waiting WHERE id = $1::bytea AND route = $2::bigint",
        *(base, route, now_ms),
    )
    return any(row[0] for row in rows)


def latest_end_ms(now_ms: int) -> int:
    """Return the latest time until which a notice can have paused a row."""
    return now_ms + _LONGEST_PAUSE_MS + _CLOCKS_APART_MS


def too_far_ahead(now_ms: int) -> Operation[str]:
    """Return the SQL condition for rows that were postponed while the clocks were ahead."""
    queued = yield from read_queued_ms()
    return f"{queued} > sent_ms AND {queued} > {latest_end_ms(now_ms):d}"
