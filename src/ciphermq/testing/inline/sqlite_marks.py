"""The mark of a send in SQLite: a row with a random id."""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Self

from ciphermq.testing.inline.marks import CommitStatus, SendMark

# ruff: noqa: S608 - the statements contain only constants and numbers

_TABLE: Final = "ciphermq_inline_marks"


class SqliteMark(SendMark):
    """Making one writes its row in the open transaction of `connection`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__()
        self._connection = connection
        self._id = secrets.randbits(63)
        _rows(connection, f"CREATE TABLE IF NOT EXISTS {_TABLE} (id INTEGER PRIMARY KEY)")
        _rows(connection, f"INSERT INTO {_TABLE} VALUES ({self._id})")
        self._file: str = _rows(connection, "PRAGMA database_list")[0][2]

    def read(self, marks: Sequence[Self]) -> list[CommitStatus]:
        return [each.read_row() for each in marks]

    def read_row(self) -> CommitStatus:
        """Only the sender's connection sees an uncommitted row, or a database in memory."""
        try:
            if not self._is_in(self._connection):
                return CommitStatus.ROLLED_BACK
        except sqlite3.ProgrammingError:  # it is closed, or belongs to another thread
            if not self._file:
                raise AssertionError(
                    "a message was sent in a SQLite database in memory whose connection is closed "
                    "or another thread's: keep it open, with check_same_thread=False"
                ) from None
            return CommitStatus.COMMITTED if self._is_in_file() else self._without_row()
        if not self._connection.in_transaction or (self._file and self._is_in_file()):
            return CommitStatus.COMMITTED
        return CommitStatus.OPEN

    def _without_row(self) -> CommitStatus:
        try:
            is_open = self._connection.in_transaction
        except sqlite3.ProgrammingError:  # it is closed
            is_open = False
        return CommitStatus.OPEN if is_open else CommitStatus.ROLLED_BACK

    def _is_in_file(self) -> bool:
        uri = f"{Path(self._file).as_uri()}?mode=rw"  # a deleted file must not be created again
        with closing(sqlite3.connect(uri, uri=True)) as connection:
            return self._is_in(connection)

    def _is_in(self, connection: sqlite3.Connection) -> bool:
        return bool(
            _rows(connection, f"SELECT 1 FROM sqlite_master WHERE name = '{_TABLE}'")
            and _rows(connection, f"SELECT 1 FROM {_TABLE} WHERE id = {self._id}")
        )


def _rows(connection: sqlite3.Connection, statement: str) -> list[Any]:
    with closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        return cursor.execute(statement).fetchall()
