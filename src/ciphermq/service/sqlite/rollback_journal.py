"""What the ORMs' connections need on a SQLite file with a rollback journal, and so without WAL."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from ciphermq.database import failures
from ciphermq.database.sqlite import sqlite_locks, sqlite_wal
from ciphermq.database.sqlite.store import SqliteStore, path_of

_WRITES_NOTHING: Final = re.compile(r"[\s(]*(select|with|savepoint|release|rollback)\b", re.I)
"""Matches the statements that can write only in ways that `total_changes` counts."""


class EarlyWriteLock:
    """Watches a transaction of the application that we have begun with ``BEGIN IMMEDIATE``.

    Without WAL, the commit of such a transaction waits for all readers, even if nothing was
    written. A view that only reads would fail beside a long report, which it doesn't without a
    service. So we end such a transaction by a rollback, which waits for nobody.
    """

    def __init__(self) -> None:
        self._changes: int | None = None
        """The connection's `total_changes` at our ``BEGIN``, or None if the transaction is not one
        of ours, or may have written.
        """

    def taken(self, raw: sqlite3.Connection) -> None:
        """Note that we have just begun the transaction."""
        self._changes = raw.total_changes

    def before(self, statement: object, raw: sqlite3.Connection) -> None:
        """Call this before each of the ORM's statements."""
        if self._changes is not None and not (
            raw.in_transaction and _WRITES_NOTHING.match(str(statement))
        ):
            self._changes = None

    def before_commit(self, raw: sqlite3.Connection) -> None:
        """End the transaction if it has written nothing, and its commit would wait for readers."""
        changes, self._changes = self._changes, None
        if (
            changes != raw.total_changes
            or not raw.in_transaction
            or sqlite_wal.mode_of(raw) not in ("delete", "truncate")
        ):
            return
        # The application may have changed a table's definition or a blob directly on the driver's
        # connection. Only the journal shows that.
        if (file := path_of(raw)) is not None and _is_empty(Path(f"{file}-journal")):
            raw.execute("ROLLBACK")


def _is_empty(journal: Path) -> bool:
    try:
        return not journal.stat().st_size
    except FileNotFoundError:
        return True


@contextmanager
def without_cache_spill(store: SqliteStore) -> Iterator[None]:
    """Keep the changes of a transaction that begins in the block in memory until its commit.

    When the changes outgrow SQLite's cache (2 MB by default), SQLite writes them to the file early,
    and keeps all new readers out from then on. Beside a long read, it also waits for the lock again
    at every further page, so the handler would time out.
    """
    connection = store.connection
    ((spills,),) = store.ask("PRAGMA cache_spill")
    store.run("PRAGMA cache_spill = OFF")
    try:
        yield
    finally:
        if spills:
            with suppress(sqlite3.Error):  # the block has closed the connection
                connection.execute("PRAGMA cache_spill = ON")


def note_wal_remedy(error: BaseException, raw: sqlite3.Connection) -> None:
    """Add a note that advises WAL, if `error` is a lock error on a database without WAL."""
    cause = failures.original(getattr(error, "orig", None) or error)
    with suppress(sqlite3.Error):
        if sqlite_locks.is_busy(cause) and sqlite_locks.may_need_wal(cause, path_of(raw)):
            error.add_note(f"CipherMQ: {sqlite_locks.WAL_REMEDY}.")
