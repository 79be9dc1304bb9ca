"""Lets an application write to SQLite inside a loop over a query's rows.

While a cursor has unread rows, its connection keeps the snapshot of the database from the query's
start. Once the relay or a handler has written anything, SQLite fails that connection's next write
at once, with "database is locked". So before a connection begins to write, its open cursors read
their remaining rows into memory. A loop that only reads, or that is inside one transaction, still
gets its rows on demand.

Without WAL, a cursor with unread rows also holds up the commits of all other connections. A loop
that reads in one session and writes in another would wait for itself. So in that case, the cursors
that the same thread has opened on other connections read ahead too.
"""

from __future__ import annotations

import re
import sqlite3
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final, NoReturn, Self, cast
from weakref import WeakSet

from ciphermq.database import failures
from ciphermq.database.sqlite import sqlite_wal
from ciphermq.service.orm.call_locks import note_query, note_writer

_SELECT: Final = re.compile(r"[\s(]*select\b", re.IGNORECASE)
_INFO_KEY: Final = "ciphermq_cursors"
_CALL_HAS_FAILED: Final = "the query was closed, because the handler that ran it has failed"

_opened: ContextVar[tuple[int, WeakSet[ReadAheadCursor]]] = ContextVar("ciphermq_cursors")
"""A thread's id, and the cursors that this thread has opened in the current context. A web server's
pooled thread gets a new context for each request, and so leaves earlier requests' cursors alone.
"""


class ReadAheadCursor:
    """Stands in for a cursor of `sqlite3`, and can read the rest of its rows ahead.

    A monitoring agent may have put a proxy around the cursor, and such a proxy is no iterator. So
    this class never calls `next` on the cursor itself.
    """

    __slots__ = ("__weakref__", "_cursor", "_lock", "_rows")

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._cursor = cursor
        self._lock = threading.RLock()
        """The thread that has opened the cursor may read ahead while another thread fetches."""
        self._rows: Iterator[Any] | None = None
        """The rows that were read ahead, or None while SQLite still has them."""

    def read_ahead(self) -> None:
        """Read all remaining rows into memory, which ends the query in SQLite. If reading a row
        fails, the error is kept, and is raised when the application fetches that row.
        """
        with self._lock:
            if self._rows is not None:
                return
            rows: deque[Any] = deque()
            try:
                rows.extend(self._cursor)
            except Exception as error:  # noqa: BLE001 - a converter may raise anything
                self._end(rows, error)
            else:
                self._rows = _hand_out(rows, None)

    def abandon(self) -> None:
        """End the query in SQLite without reading further. A later fetch raises an error."""
        with self._lock:
            if self._rows is None:
                self._end(deque(), sqlite3.ProgrammingError(_CALL_HAS_FAILED))

    def _end(self, rows: deque[Any], error: Exception) -> None:
        self._rows = _hand_out(rows, error)
        try:
            self._cursor.close()
        except sqlite3.ProgrammingError:
            # The connection is closed. But SQLite keeps its lock until the cursor has been freed.
            self._cursor = cast("sqlite3.Cursor", _FreedCursor())

    def execute(self, *arguments: Any) -> Self:
        """Run another statement, as `sqlite3.Cursor.execute` does."""
        with self._lock:
            self._rows = None
            self._cursor.execute(*arguments)
        return self

    def fetchone(self) -> Any:
        """Return the next row, or None after the last."""
        with self._lock:
            return self._cursor.fetchone() if self._rows is None else next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return up to `size` rows."""
        if size is None:
            size = self._cursor.arraysize
        with self._lock:
            if self._rows is None:
                return self._cursor.fetchmany(size)
            return list(islice(self._rows, size))

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        with self._lock:
            return self._cursor.fetchall() if self._rows is None else list(self._rows)

    def close(self) -> None:
        """Close the cursor, and drop the rows that were read ahead."""
        with self._lock:
            self._rows = None
            self._cursor.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        with self._lock:
            return next(iter(self._cursor) if self._rows is None else self._rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __setattr__(self, name: str, value: object) -> None:
        object.__setattr__(self if name in self.__slots__ else self._cursor, name, value)


class _FreedCursor:
    """Takes the place of a cursor whose connection is closed."""

    arraysize = 1
    connection = None
    description = None

    def close(self) -> None:
        """Do nothing."""

    def __iter__(self) -> NoReturn:
        raise sqlite3.ProgrammingError("Cannot operate on a closed database.")

    def execute(self, *_: object) -> NoReturn:
        """Raise the error that `sqlite3` has for a closed connection."""
        self.__iter__()

    executemany = fetchone = fetchmany = fetchall = execute


def _hand_out(rows: deque[Any], error: Exception | None) -> Iterator[Any]:
    while rows:
        yield rows.popleft()
    if error is not None:
        raise error


class OpenCursors:
    """The cursors of one connection that may have unread rows."""

    def __init__(self) -> None:
        self._cursors: WeakSet[ReadAheadCursor] = WeakSet()

    def watch(self, cursor: Any) -> ReadAheadCursor:
        """Track a cursor that has just run a query, and return the wrapper that the ORM must use in
        its place.
        """
        watched = cursor if isinstance(cursor, ReadAheadCursor) else ReadAheadCursor(cursor)
        self._cursors.add(watched)
        _cursors_of_thread().add(watched)
        note_query(watched)
        return watched

    def before(self, statement: object, raw: sqlite3.Connection) -> None:
        """Call this before each statement. If the statement may begin a write transaction, all open
        cursors first read their remaining rows into memory.
        """
        if raw.in_transaction or _SELECT.match(str(statement)):
            return
        for cursor in list(self._cursors):
            cursor.read_ahead()
        self._cursors.clear()
        read_ahead_beside(raw)


def _cursors_of_thread() -> WeakSet[ReadAheadCursor]:
    found = _opened.get(None)
    if found is None or found[0] != threading.get_ident():
        found = threading.get_ident(), WeakSet()
        _opened.set(found)
    return found[1]


def read_ahead_beside(raw: sqlite3.Connection) -> None:
    """Make this thread's cursors on other connections read their remaining rows, if those cursors
    would hold up a commit on `raw`.
    """
    cursors = _cursors_of_thread()
    own = failures.unwrapped(raw)
    others = [each for each in cursors if each.connection is not own]
    with suppress(sqlite3.Error):  # the caller's own statement reports an unusable database
        if others and not sqlite_wal.is_in_wal(raw):
            for cursor in others:
                cursor.read_ahead()
                cursors.discard(cursor)


def cursors_of(connection: Any) -> OpenCursors:
    """Return the tracker for the open cursors of a SQLAlchemy connection. The tracker stays with
    the connection when that returns to its pool.
    """
    found: OpenCursors | None = connection.info.get(_INFO_KEY)
    if found is None:
        found = connection.info[_INFO_KEY] = OpenCursors()
    return found


def read_ahead_on(connection: Any) -> None:
    """Make the open cursors of a SQLAlchemy connection read their remaining rows. Call this before
    sending ``BEGIN`` straight to the driver, which SQLAlchemy's listeners don't see.
    """
    note_writer(connection)
    cursors_of(connection).before("BEGIN", connection.connection.driver_connection)
