"""Waits for SQLite's locks without making the application's own statements fail.

Without WAL, a commit must wait until nobody reads. SQLite keeps all new readers out during that
wait, so one long report and one waiting commit would make every view fail with "database is
locked". The functions here wait mostly outside SQLite, where they hold no lock.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from ciphermq._common import clock
from ciphermq._common.presence import exists
from ciphermq._common.process import greenlets

WAL_REMEDY: Final = (
    "without WAL, SQLite's readers and writers wait for each other, so end long reads sooner, or "
    "switch the file with `PRAGMA journal_mode = WAL`"
)

_POLL: Final = 0.005
_FIRST_HOLD: Final = 0.05
_LONGEST_HOLD: Final = 0.8
"""The most seconds for which one attempt keeps new readers out. By default, a reader fails after
five seconds.
"""
_GAP_PER_HOLD: Final = 5
"""After an attempt that has kept readers out, they are left alone for this many times as long."""


def is_busy(error: BaseException) -> bool:
    """Return whether `error` is SQLite's "database is locked"."""
    return bool(getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY)


def may_need_wal(error: BaseException, file: Path | None) -> bool:
    """Return whether `error` is a lock error on an open database that is not in WAL mode."""
    # Asking SQLite for the mode could fail for the same lock, so we look for the log's file.
    return is_busy(error) and file is not None and not exists(Path(f"{file}-wal"))


def timeout_of(connection: sqlite3.Connection) -> float:
    """Return the seconds for which the connection's statements wait for a lock."""
    ((milliseconds,),) = connection.execute("PRAGMA busy_timeout").fetchall()
    return float(milliseconds) / 1000


@contextmanager
def waiting_at_most(connection: sqlite3.Connection, seconds: float) -> Iterator[None]:
    """Let the block's statements wait for a lock for at most `seconds`."""
    former = timeout_of(connection)
    connection.execute(f"PRAGMA busy_timeout = {round(min(former, seconds) * 1000)}")
    try:
        yield
    finally:
        with suppress(sqlite3.ProgrammingError):  # the block has closed the connection
            connection.execute(f"PRAGMA busy_timeout = {round(former * 1000)}")


def keep_trying(connection: sqlite3.Connection, statement: str, seconds: float = 0.0) -> None:
    """Repeat a statement until it gets its locks, for `seconds` or else the connection's timeout.

    No transaction may be open, so that a failed attempt gives up all its locks.
    """
    now = clock.source.monotonic()
    deadline = now + (seconds or timeout_of(connection))
    # On a busy site, short reads overlap, and there may never be a moment without a reader. So a
    # few attempts do wait inside SQLite, which keeps new readers out until the present ones have
    # finished. With greenlets no attempt does, because it would also block the lock's holder.
    hold = 0.0 if greenlets.are_threads() else _FIRST_HOLD
    next_hold_at = now
    while True:
        holds = now >= next_hold_at
        try:
            with waiting_at_most(connection, hold if holds else 0):
                connection.execute(statement)
            return
        except sqlite3.OperationalError as error:
            now = clock.source.monotonic()
            if not is_busy(error) or now >= deadline:
                raise
        if holds:
            next_hold_at = now + _GAP_PER_HOLD * hold
            hold = min(2 * hold, _LONGEST_HOLD)
        clock.source.sleep(_POLL)
