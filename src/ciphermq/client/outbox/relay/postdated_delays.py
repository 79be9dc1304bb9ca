"""Restarts the delay of a row that was added while its sender's clock was far ahead.

Once that clock is corrected, such a row can be due later than the longest delay allows, and the
broker would refuse it for good. The row still tells how long its sender wanted it to wait, so the
relay lets that wait begin now.

A row doesn't tell whether its due time came from `delay` or from `at`, and a date from `at` is
right whatever the clock said. So the relay changes only the rows that would otherwise fail. Every
other row keeps its due time, and so does a parked job, which waits in the Outbox.

A restarted message can still be early, by at most the clock's error. That happens if its `at` was
truly more than the longest delay away, or if the relay's and the broker's clocks are both behind.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.client.outbox import row_locks
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import BodyRefused
from ciphermq.protocol import body

_MAX_DELAY_MS: Final = limits.MAX_DELAY * 1000


class RestartedRow(NamedTuple):
    """The new columns of a row whose delay begins again."""

    due_ms: int
    body: bytes
    is_encrypted: bool


def latest_due_ms(now_ms: int) -> int:
    """Return the latest due time that a sender whose clock is right can have stored."""
    return now_ms + _MAX_DELAY_MS + limits.CLOCK_SKEW * 1000


def restarted_due_ms(plaintext: bytes, due_ms: int, now_ms: int) -> int:
    """Return when a row with this content and due time is due if its delay begins now."""
    try:
        wait_ms = due_ms - body.decode(plaintext).sent_ms(0)
    except BodyRefused:
        wait_ms = _MAX_DELAY_MS  # sealing reports the damaged row, and holds up only its route
    return now_ms + min(max(wait_ms, 0), _MAX_DELAY_MS)


def store(rows: Mapping[int, RestartedRow]) -> Operation[set[int]]:
    """Store these rows, by `seq`. Return the rows that are left out because they are locked.

    The row itself must change, because `Service.cancel` reads its due time to tell whether the job
    may have run. The body changes with it, because the body's tag authenticates the due time.
    """
    busy = yield from row_locks.lock("seq = ANY ($1::bigint[])", list(rows))
    for seq in sorted(rows.keys() - busy):
        yield Sql(
            "UPDATE ciphermq_outbox_waiting SET due_ms = $1::bigint, body = $2::bytea"
            # `encrypt_waiting` may have encrypted the row since the relay read it.
            " WHERE (data_key IS NOT NULL) = $3::boolean AND seq = $4::bigint",
            *(*rows[seq], seq),
        )
    return busy
