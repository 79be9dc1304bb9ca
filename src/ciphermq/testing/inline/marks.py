"""Finds out whether a send was committed or rolled back.

A message stays in memory, where no relay reads. Its transaction gets a mark, and the database says
what has become of that. So every way to roll back counts, also a savepoint in plain SQL.

In SQLite, the mark is a row. In PostgreSQL, it is the id of the innermost savepoint's
subtransaction, whose status any connection can ask for. A table would not do there: two open
transactions can't both create it, and only the sender's connection would see a test's uncommitted
rows, although that connection may be asynchronous.
"""

from __future__ import annotations

import asyncio
import enum
import secrets
import sqlite3
import weakref
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from ciphermq.client.database import failures, private_attributes
from ciphermq.client.database.operations import Operation, Sql

# ruff: noqa: S608 - the statements contain only constants and numbers

_TABLE: Final = "ciphermq_inline_marks"
_IDLE: Final = 0
_IN_TRANSACTION: Final = 2
"""libpq's statuses of a connection. A failed transaction has another."""


class CommitStatus(enum.Enum):
    """The values are PostgreSQL's."""

    OPEN = "in progress"
    COMMITTED = "committed"
    ROLLED_BACK = "aborted"


class SendMark:
    """What is known of one send's transaction. `refresh` updates it."""

    def __init__(self, status: CommitStatus = CommitStatus.OPEN) -> None:
        self.status = status


def refresh(marks: Iterable[SendMark]) -> None:
    """Ask for the status of those that were open, in one query for each PostgreSQL."""
    by_server: defaultdict[object, list[PostgresMark]] = defaultdict(list)
    for mark in marks:
        if mark.status is not CommitStatus.OPEN:
            continue
        if isinstance(mark, SqliteMark):
            mark.status = mark.read()
        elif isinstance(mark, PostgresMark):
            by_server[tuple(mark.address.items())].append(mark)
    for together in by_server.values():
        statuses = together[-1].read([each.xid for each in together])
        for mark, status in zip(together, statuses, strict=True):
            mark.status = status


class SqliteMark(SendMark):
    """Making one writes its row in the open transaction of `connection`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__()
        self._connection = connection
        self._id = secrets.randbits(63)
        _rows(connection, f"CREATE TABLE IF NOT EXISTS {_TABLE} (id INTEGER PRIMARY KEY)")
        _rows(connection, f"INSERT INTO {_TABLE} VALUES ({self._id})")
        self._file: str = _rows(connection, "PRAGMA database_list")[0][2]

    def read(self) -> CommitStatus:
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


def subtransaction_id() -> Operation[int]:
    """Only a written row shows that id. A large object is a row that needs no table or right."""
    ((created,),) = yield Sql("SELECT lo_create(0)::bigint")
    ((short, outermost, _),) = yield Sql(
        "SELECT xmin::text::bigint, txid_current(), lo_unlink(oid) FROM pg_largeobject_metadata"
        " WHERE oid = $1::bigint::oid",
        created,
    )
    return int(outermost + (short - outermost) % 2**32)  # a row has only the low 32 bits


class PostgresMark(SendMark):
    """`xid` is the result of `subtransaction_id` on the driver's `connection`."""

    def __init__(self, connection: Any, xid: int) -> None:
        super().__init__()
        self.xid = xid
        self.address = _address_of(connection)
        self._library = str(failures.library(connection))
        self._connection = weakref.ref(connection)

    def read(self, xids: Sequence[int]) -> list[CommitStatus]:
        """The status of these subtransactions on the mark's server."""
        query = (
            "SELECT string_agg(txid_status(id), ',' ORDER BY place)"
            f" FROM unnest(ARRAY{list(xids)}::bigint[]) WITH ORDINALITY AS marks (id, place)"
        )
        answer = self._ask_sender(query) or self._ask_anew(query)
        return [CommitStatus(each) for each in answer.split(",")]

    def _ask_sender(self, query: str) -> str | None:
        """Saves a login. This must begin no transaction: the connection may be in its pool."""
        used = self._connection()
        if self._library == "psycopg" and isinstance(used, import_module("psycopg").Connection):
            with used.lock:
                if used.pgconn.transaction_status in (_IDLE, _IN_TRANSACTION):
                    result = used.pgconn.exec_(query.encode())
                    return result.get_value(0, 0).decode() if result.ntuples else None
        if self._library == "psycopg2" and used is not None:
            status = used.info.transaction_status
            if status == _IN_TRANSACTION or (status == _IDLE and used.autocommit):
                with import_module("psycopg2.extensions").cursor(used) as cursor:
                    cursor.execute(query)
                    return str(cursor.fetchone()[0])
        return None

    def _ask_anew(self, query: str) -> str:
        """No connection is kept: it would keep a fixture from dropping its database."""
        if self._library == "asyncpg":
            with ThreadPoolExecutor(1) as thread:  # the caller may be blocking its own event loop
                return thread.submit(asyncio.run, self._ask_asyncpg(query)).result()
        with closing(import_module(self._library).connect(**self.address)) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return str(cursor.fetchone()[0])

    async def _ask_asyncpg(self, query: str) -> str:
        connection = await import_module("asyncpg").connect(**self.address, statement_cache_size=0)
        try:
            async with connection.transaction():  # a pooler must not change the session meanwhile
                return str(await connection.fetchval(query))
        finally:
            await connection.close()


def _address_of(connection: Any) -> dict[str, Any]:
    """Arguments of its driver's `connect`. A test's database may not be the service's."""
    library = failures.library(connection)
    if library == "asyncpg":
        address, login, tls = private_attributes.asyncpg_login(connection)
        host, port = address.rsplit("/.s.PGSQL.", 1) if isinstance(address, str) else address
        account = {name: getattr(login, name) for name in ("user", "password", "database")}
        return {"host": host, "port": int(port), "ssl": tls or False, **account}
    info = connection.info
    settings = info.get_parameters() if library == "psycopg" else info.dsn_parameters
    return {**settings, "password": info.password}
