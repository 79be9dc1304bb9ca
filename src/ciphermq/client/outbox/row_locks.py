"""Keeps the relay from waiting for a waiting row that an application's transaction has locked.

On PostgreSQL, `Service.cancel` deletes a job's row without the relay's lock, and so locks that row
until the application commits or rolls back. If the relay waited for the row, all sending would
stop. If the relay also held a row that the application cancels next, the two would deadlock.

So the relay locks the rows that it will change with ``SKIP LOCKED``, and leaves the others for
later. The application may wait for the relay's short transaction, but never the other way round.

SQLite has one writer at a time. `sqlite_statements` therefore drops `SKIP_LOCKED` from a
statement, and skips the statement of `lock`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from ciphermq.database.operations import Operation, RowLockSql, Sql

# ruff: noqa: S608 - only constants and numbers are put into statements

SKIP_LOCKED: Final = " FOR UPDATE SKIP LOCKED"


def lock(condition: str, *values: object) -> Operation[set[int]]:
    """Lock the waiting rows that meet `condition`, except those that another transaction holds.

    Returns the `seq` of the rows that were left out. The caller must not change those.
    """
    # The `+ 0` keeps PostgreSQL from scanning the primary key to get sorted input.
    rows = f"SELECT seq + 0 FROM ciphermq_outbox_waiting WHERE {condition}"
    busy = yield RowLockSql(
        f"{rows} EXCEPT SELECT * FROM ({rows}{SKIP_LOCKED}) locked_now", *values
    )
    return {seq for (seq,) in busy}


def without(condition: str, busy: Collection[int]) -> str:
    """Return `condition`, narrowed to leave out the rows `busy`, which `lock` has returned."""
    listed = ", ".join(f"{seq:d}" for seq in busy)
    return f"({condition}) AND seq NOT IN ({listed})" if busy else condition


def lock_free_rows(condition: str) -> Operation[str]:
    """Do what `lock` does, and return the condition for the rows that it has locked."""
    return without(condition, (yield from lock(condition)))


def update(assignments: str, condition: str, *values: object) -> Operation[set[int]]:
    """Update the waiting rows that meet `condition`, and return those that had to be left out."""
    busy = yield from lock(condition, *values)
    free = without(condition, busy)
    yield Sql(f"UPDATE ciphermq_outbox_waiting SET {assignments} WHERE {free}", *values)
    return busy
