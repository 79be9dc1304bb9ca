"""Restarts the delay of a row that was added while its sender's clock was far ahead.

Once that clock is corrected, such a row can be due later than the longest delay allows, and the
broker would refuse it for good. The row still tells how long its sender wanted it to wait, so the
relay lets that wait begin now. The message is then late, but neither early nor lost.

A row that is due within the longest delay keeps its due time, even if it was added in the future.
Its due time may be a date that the application chose with `at`, and that date is still right.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ciphermq._common import limits
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.outbox import row_locks
from ciphermq.protocol import body

_MAX_DELAY_MS: Final = limits.MAX_DELAY * 1000


def latest_due_ms(now_ms: int) -> int:
    """Return the latest due time that a sender whose clock is right can have stored."""
    return now_ms + _MAX_DELAY_MS + limits.CLOCK_SKEW * 1000


def restarted_due_ms(plaintext: bytes, due_ms: int, now_ms: int) -> int:
    """Return when a row with this content and due time is due if its delay begins now."""
    wait_ms = due_ms - body.decode(plaintext).sent_ms(0)
    return now_ms + min(max(wait_ms, 0), _MAX_DELAY_MS)


def store(rows: Mapping[int, tuple[int, bytes]]) -> Operation[set[int]]:
    """Store each row's new due time and body, by `seq`. Return the rows that are locked.

    The row itself must change, because `Service.cancel` reads its due time to tell whether the job
    may have run. The body changes with it, because the body's tag authenticates the due time.
    """
    busy = yield from row_locks.lock("seq = ANY ($1::bigint[])", list(rows))
    for seq in sorted(rows.keys() - busy):
        yield Sql(
            "UPDATE ciphermq_outbox_waiting SET due_ms = $1::bigint, body = $2::bytea"
            " WHERE seq = $3::bigint",
            *(*rows[seq], seq),
        )
    return busy
