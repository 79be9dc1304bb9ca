"""Tracks whether a send in SQLite has committed.

The send's transaction inserts a mark: a row with a random id, in a table that lasts as long as the
`InlineBroker`. A rollback removes that row.
"""

from __future__ import annotations

import asyncio
import atexit
import secrets
import sqlite3
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, Self

from ciphermq._common.database_urls import sqlite_uri
from ciphermq._common.process import threads
from ciphermq.testing.inline.marks import CommitStatus, SendMark

# ruff: noqa: S608 - the statements contain only our own names and numbers

_DATABASES: Final = "PRAGMA database_list"


class MarkTable:
    """One broker's table of marks, which are rows that show whether a send has committed.

    The table is created in each database in which a service sends.

    Each broker has its own table, because brokers can be nested, and processes can share a file.
    """

    def __init__(self) -> None:
        self.name = f"ciphermq_inline_marks_{secrets.token_hex(4)}"
        self._newest: dict[object, SqliteMark] = {}
        """For each connection, the `SqliteMark` of its latest send."""
        self._files: set[str] = set()
        _open_tables.append(self)

    def note(self, mark: SqliteMark) -> None:
        """Remember the database in which `mark` has written its row, so that `drop` can remove the
        table there.
        """
        self._newest[mark.connection] = mark
        if mark.file:
            self._files.add(mark.file)

    def drop(self) -> None:
        """Drop the table in every database that has it. If a file is locked now, its table is
        dropped when the next broker stops, or at exit.
        """
        _open_tables.remove(self)
        for mark in self._newest.values():
            # If the database is in memory, or the table's creation is not committed yet, only the
            # sender's connection can drop the table. We ignore errors, because that connection may
            # be closed, or belong to another thread.
            with suppress(sqlite3.Error):
                if not mark.file or mark.is_uncommitted():
                    _rows(mark.connection, f"DROP TABLE IF EXISTS {self.name}")
        _left_in_files.update((file, self.name) for file in self._files)
        _drop_from_files()


_open_tables: Final[list[MarkTable]] = []
"""The `MarkTable` of each open `InlineBroker`, outermost first. A new send writes its row to the
last table.
"""

_left_in_files: Final[set[tuple[str, str]]] = set()
"""The marker tables that are still to be dropped, as (database file, table name). A table stays
here if its file was locked when its `InlineBroker` stopped.
"""


def _drop_from_files() -> None:
    for file, table in list(_left_in_files):
        try:
            with _connect(file, timeout=0) as connection:
                connection.execute(f"DROP TABLE IF EXISTS {table}")
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorname", "").startswith("SQLITE_BUSY"):
                # The file is locked, for example by a fixture's transaction that outlasts the
                # broker. Keep the entry, and try again later.
                continue
        _left_in_files.discard((file, table))


@atexit.register
def _drop_all() -> None:
    """Drop the remaining tables at exit, because a test module may never stop its broker."""
    while _open_tables:
        _open_tables[-1].drop()
    _drop_from_files()


class SqliteMark(SendMark):
    """A row that shows whether a send on a sqlite3 or aiosqlite connection has committed.

    `write` or `write_async` inserts the row in the send's transaction.

    `transaction` is SQLAlchemy's transaction on that connection, if there is one.
    """

    def __init__(self, connection: Any, transaction: Any = None) -> None:
        super().__init__()
        self.connection = connection
        self.file = ""
        """The database's file, or empty text for a database in memory."""
        # Refer to the transaction weakly. If the application forgets to close its session, a strong
        # reference would keep the session alive, and so keep the database locked.
        self._transaction = None if transaction is None else weakref.ref(transaction)
        self._table = _open_tables[-1]
        self._id = secrets.randbits(63)

    def write(self) -> Self:
        """Write the row in the open transaction of sqlite3's connection."""
        for statement in self._statements():
            _rows(self.connection, statement)
        return self._written_in(_rows(self.connection, _DATABASES))

    async def write_async(self) -> Self:
        """Write the row in the open transaction of aiosqlite's connection."""
        for statement in self._statements():
            await self.connection.execute_fetchall(statement)
        return self._written_in(await self.connection.execute_fetchall(_DATABASES))

    def _statements(self) -> tuple[str, str]:
        return (
            f"CREATE TABLE IF NOT EXISTS {self._table.name} (id INTEGER PRIMARY KEY)",
            f"INSERT INTO {self._table.name} VALUES ({self._id})",
        )

    def _written_in(self, databases: list[Any]) -> Self:
        self.file = databases[0][2]
        self.place = self.file or self.place
        self._table.note(self)
        return self

    def read(self, marks: Sequence[Self]) -> list[CommitStatus]:
        with ExitStack() as stack:
            reader = cache(lambda: stack.enter_context(_connect(self.file)))
            return [each.read_row(reader) for each in marks]

    def is_uncommitted(self) -> bool:
        """Return whether the send's transaction is still open."""
        return self._in_transaction() and self.read([self]) == [CommitStatus.OPEN]

    def read_row(self, reader: Callable[[], sqlite3.Connection]) -> CommitStatus:
        """Look for this send's marker row, and return the status of the send's transaction.

        The sender's connection is asked first, because no other connection sees an uncommitted row
        or a database in memory. `reader` returns another connection to the file.
        """
        try:
            if not self._is_in(self.connection):
                return CommitStatus.ROLLED_BACK
        except sqlite3.ProgrammingError:  # the connection is closed, or another thread's
            if not self.file:
                raise AssertionError(
                    "a message was sent in a SQLite database in memory whose connection is closed "
                    "or another thread's: keep it open, with check_same_thread=False"
                ) from None
            if self._is_in(reader()):
                return CommitStatus.COMMITTED
            return CommitStatus.OPEN if self._in_transaction() else CommitStatus.ROLLED_BACK
        if not self.connection.in_transaction:
            return CommitStatus.COMMITTED
        # The row exists, and the connection has a transaction open. That may be the send's own
        # transaction, or a later one that began after the send was committed. To tell them apart,
        # check whether another connection to the file sees the row. For a database in memory, check
        # whether SQLAlchemy's transaction has ended.
        is_committed = self._is_in(reader()) if self.file else self._has_transaction_ended()
        return CommitStatus.COMMITTED if is_committed else CommitStatus.OPEN

    def _has_transaction_ended(self) -> bool:
        if self._transaction is None:
            return False
        transaction = self._transaction()
        return transaction is None or not transaction.is_active

    def _in_transaction(self) -> bool:
        try:
            return bool(self.connection.in_transaction)
        except sqlite3.ProgrammingError, ValueError:  # it is closed
            return False

    def _is_in(self, connection: Any) -> bool:
        table = self._table.name
        return bool(
            _rows(connection, f"SELECT 1 FROM sqlite_master WHERE name = '{table}'")
            and _rows(connection, f"SELECT 1 FROM {table} WHERE id = {self._id}")
        )


def _connect(file: str, timeout: float = 5) -> closing[sqlite3.Connection]:
    uri = sqlite_uri(Path(file), "rw")  # a deleted file must not be created again
    return closing(sqlite3.connect(uri, uri=True, timeout=timeout))


def _rows(connection: Any, statement: str) -> list[Any]:
    """Run a statement. Raises `sqlite3.ProgrammingError` if the connection can't be used."""
    if isinstance(connection, sqlite3.Connection):
        with closing(connection.cursor()) as cursor:
            cursor.row_factory = None
            return cursor.execute(statement).fetchall()

    async def ask() -> list[Any]:
        try:
            return list(await connection.execute_fetchall(statement))
        except ValueError as error:
            raise sqlite3.ProgrammingError("aiosqlite's connection is closed") from error

    # This call may be blocking the caller's event loop. An aiosqlite connection works from any
    # event loop, so run the statement in a new loop in another thread.
    with threads.standard_pool(1, "ciphermq test") as thread:
        return thread.submit(asyncio.run, ask()).result()
