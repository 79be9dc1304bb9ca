"""Adapters that give the connections of all supported libraries one interface.

A connection is recognised by the package of its class, so no library is imported that the
application doesn't use. Statements pass through the library itself, so that its logs, its hooks and
its view of the transaction stay correct.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    nullcontext,
)
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

from ciphermq._common import django_connections
from ciphermq.database import failures, guard_hooks
from ciphermq.database.operations import (
    PARAMETER,
    Rows,
    Sql,
)
from ciphermq.errors import UsageError

_STATUSES: Final = ("IDLE", "ACTIVE", "INTRANS", "INERROR", "UNKNOWN")
"""The names of the transaction statuses, indexed by libpq's numbers."""

_module = lru_cache(import_module)

_PROBE: Final = Sql("SELECT 1")
"""A query that is run on a lost connection, to make the driver raise its own error."""


# --- statements in each library's notation --------------------------------------------------------


@lru_cache(maxsize=256)
def _with_percent(text: str) -> str:
    return PARAMETER.sub(r"(%(p\1)s)", text.replace("%", "%%"))


@lru_cache(maxsize=256)
def _with_colons(text: str) -> Any:
    return import_module("sqlalchemy").text(PARAMETER.sub(r"(:p\1)", text))


def _named(statement: Sql) -> dict[str, Any]:
    return {f"p{number}": value for number, value in enumerate(statement.values, 1)}


def _with_literals(statement: Sql) -> list[Any]:
    """Return the statement's values, with each list formatted as an array literal. psycopg would
    take longer to adapt a few short lists than to run the statement.
    """
    return [
        f"{{{','.join(map(_element, value))}}}" if isinstance(value, list) else value
        for value in statement.values
    ]


def _element(value: object) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return f'"\\\\x{value.hex()}"'
    if type(value) is int:
        return str(value)
    return '"' + str(value).replace("\\", "\\\\").replace('"', '\\"') + '"'


def _decode_text(cursor: Any) -> None:
    """Make the cursor decode text as UTF-8 if the client encoding is SQL_ASCII. psycopg would
    otherwise return bytes, although it sends text as UTF-8.
    """
    if cursor.connection.pgconn.parameter_status(b"client_encoding") == b"SQL_ASCII":
        for name in ("name", "text"):
            cursor.adapters.register_loader(name, _utf8_loader())


@lru_cache(maxsize=1)
def _utf8_loader() -> type:
    members = {
        "format": _module("psycopg").pq.Format.BINARY,
        "load": lambda _, data: str(data, "utf-8", "replace"),
    }
    return type("Utf8Loader", (_module("psycopg.adapt").Loader,), members)


def _plain(rows: Any) -> Rows:
    """Return the rows as tuples, with bytes in place of the memoryviews that psycopg2 returns."""
    return [tuple(bytes(v) if isinstance(v, memoryview) else v for v in row) for row in rows]


# --- blocking -------------------------------------------------------------------------------------


class BlockingDriver:
    """The driver for blocking psycopg connections, and the base class of the other blocking
    drivers.
    """

    HOW = "write inside `with connection.transaction():`"
    LENDS = False
    """Whether the library takes the driver's connection from a pool, and may return it there."""

    def __init__(self, connection: Any, prepare: bool = False) -> None:
        self._connection = connection
        # With None, psycopg prepares a statement after a few runs.
        self._prepare = None if prepare else False

    def execute(self, statement: Sql) -> Rows:
        # Avoid `cursor()`, because the application may have set its own cursor and row factories.
        psycopg, values = _module("psycopg"), _with_literals(statement)
        guard_hooks.announce(self._connection, statement.text)
        with psycopg.RawCursor(self._connection, row_factory=psycopg.rows.tuple_row) as cursor:
            _decode_text(cursor)
            with _synchronised(self._connection):
                cursor.execute(statement.text, values, prepare=self._prepare, binary=True)
            return cursor.fetchall() if cursor.rownumber is not None else []

    def in_transaction(self) -> bool:
        return _psycopg_status(self._connection) in ("ACTIVE", "INTRANS", "INERROR")

    def autocommits(self) -> bool:
        """Return whether the next statement would be committed at once."""
        with _synchronised(self._connection):
            return _psycopg_autocommits(self._connection)

    def watch_commit(self) -> Callable[[], bool]:
        """Return a function that tells, after an error, whether the commit had already
        succeeded."""
        return lambda: False

    def begin(self) -> AbstractContextManager[object]:
        block: AbstractContextManager[object] = self._connection.transaction()
        return block

    def savepoint(self) -> AbstractContextManager[object]:
        return self.begin()

    def raw(self) -> Any:
        """Return the underlying connection of psycopg or another low-level driver. If the library
        takes that connection from a pool (`LENDS`), call this method only after `begin`.
        """
        return self._connection

    def is_returned(self) -> bool:
        """Whether the library may have returned the driver's connection to its pool."""
        return False

    def is_outermost(self) -> bool:
        """Return whether `begin` has begun a real transaction, not just a savepoint."""
        return True

    def intact(self) -> bool:
        """Return whether the library regards the transaction of `begin` as open and not failed."""
        if _psycopg_status(self._connection) == "UNKNOWN":
            self.execute(_PROBE)  # raises the driver's error for a lost connection
        return _psycopg_status(self._connection) == "INTRANS"


def _psycopg_status(connection: Any) -> str:
    return _STATUSES[int(connection.pgconn.transaction_status)]


def _psycopg_autocommits(connection: Any) -> bool:
    return connection.autocommit and _psycopg_status(connection) == "IDLE"


def _in_pipeline(connection: Any) -> bool:
    return hasattr(connection, "pgconn") and bool(connection.pgconn.pipeline_status)


def _synchronised(connection: Any) -> Any:
    """Return a context manager that, in pipeline mode, waits for pending results on entry and
    exit."""
    return connection.pipeline() if _in_pipeline(connection) else nullcontext()


def refuse_pipeline(connection: Any) -> None:
    """Raise `UsageError` for a connection in psycopg's pipeline mode."""
    if _in_pipeline(connection):
        raise UsageError(
            "the connection is in psycopg's pipeline mode, which holds back the results that this "
            "call needs: make the call outside `pipeline()`. A pipeline may begin and end inside "
            "the block of an Inbox's transaction"
        )


class _DjangoDriver(BlockingDriver):
    HOW = (
        "write inside `with transaction.atomic():`, or set ATOMIC_REQUESTS; "
        "don't put the call into `on_commit`, since a message leaves only after the commit anyway"
    )
    LENDS = True

    def execute(self, statement: Sql) -> Rows:
        with self._connection.cursor() as cursor:
            with _synchronised(self._connection.connection):
                cursor.execute(_with_percent(statement.text), _named(statement))
            return _plain(cursor.fetchall()) if cursor.description else []

    def in_transaction(self) -> bool:
        # Django's TestCase wraps each test in an atomic block. Ignore that block, as
        # `atomic(durable=True)` does.
        blocks = self._connection.atomic_blocks
        if blocks:
            return not getattr(blocks[-1], "_from_testcase", False)
        return not self._connection.get_autocommit()

    def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    def watch_commit(self) -> Callable[[], bool]:
        calls: list[bool] = []
        # Inside Django's `TestCase`, our block is not the outermost one, and nothing is committed.
        # We register no `on_commit` callback there, because the test may count such callbacks.
        if self.is_outermost():
            self._connection.on_commit(lambda: calls.append(True))
        return lambda: bool(calls)

    def begin(self) -> AbstractContextManager[object]:
        atomic = import_module("django.db.transaction").atomic
        block: AbstractContextManager[object] = atomic(self._connection.alias, durable=True)
        self._block = block
        return block

    def savepoint(self) -> AbstractContextManager[object]:
        atomic = import_module("django.db.transaction").atomic
        block: AbstractContextManager[object] = atomic(self._connection.alias)
        return block

    def raw(self) -> Any:
        return self._connection.connection

    def is_returned(self) -> bool:
        return bool(self._connection.closed_in_transaction)

    def is_outermost(self) -> bool:
        return len(self._connection.atomic_blocks) == 1

    def intact(self) -> bool:
        # A suspended generator may have left a block open inside ours. The end of our block would
        # then only release a savepoint, and commit nothing.
        if self._block in self._connection.atomic_blocks[:-1]:
            raise django_connections.open_block_error()
        if self._block not in self._connection.atomic_blocks:
            return False
        failed = 3  # libpq's status of a failed transaction
        return not self._connection.needs_rollback and self.raw().info.transaction_status != failed


class _AlchemyDriver(BlockingDriver):
    HOW = 'use an engine or a connection without isolation_level="AUTOCOMMIT"'
    LENDS = True

    def _core(self) -> Any:
        """Return SQLAlchemy's `Connection`: the session's current one, or the one that was
        given."""
        is_session = hasattr(self._connection, "get_bind")
        core = self._connection.connection() if is_session else self._connection
        if core.dialect.name != "postgresql":
            raise UsageError(f"SQLAlchemy's database is not PostgreSQL, but {core.dialect.name}")
        return core

    def execute(self, statement: Sql) -> Rows:
        core = self._core()
        refuse_pipeline(core.connection.driver_connection)
        result = core.execute(_with_colons(statement.text), _named(statement))
        return _plain(result) if result.returns_rows else []

    def in_transaction(self) -> bool:
        # Check `bind` too: a session that is bound to a connection joins that connection's
        # transaction, and never commits it.
        both: tuple[Any, Any] = self._connection, getattr(self._connection, "bind", None)
        return any(hasattr(each, "in_transaction") and each.in_transaction() for each in both)

    def autocommits(self) -> bool:
        return bool(getattr(self._core().connection.dbapi_connection, "autocommit", False))

    def begin(self) -> AbstractContextManager[object]:
        block: AbstractContextManager[object] = self._connection.begin()
        return block

    def savepoint(self) -> AbstractContextManager[object]:
        block: AbstractContextManager[object] = self._connection.begin_nested()
        return block

    def is_returned(self) -> bool:
        # SQLAlchemy's `Session` has no attribute `closed`, and returns its connection to the pool
        # at any rollback. So for a session, assume that it has done so.
        return bool(getattr(self._connection, "closed", True))

    def raw(self) -> Any:
        # The hooks of `guard_hooks` don't support two-phase commit. For such a session we return a
        # dummy object, which gets no hooks. Only the guard's cursor then protects the transaction
        # against an early commit.
        is_two_phase = getattr(self._connection, "twophase", False)
        return object() if is_two_phase else self._core().connection.driver_connection

    def intact(self) -> bool:
        transaction = self._connection.get_transaction()
        return transaction is not None and transaction.is_active


# --- asynchronous ---------------------------------------------------------------------------------


class AsyncDriver:
    """The driver for psycopg's `AsyncConnection`, and the base class of the other asynchronous
    drivers.
    """

    HOW = "write inside `async with connection.transaction():`"
    LENDS = False

    def __init__(self, connection: Any, prepare: bool = False) -> None:
        self._connection = connection
        # With None, psycopg prepares a statement after a few runs.
        self._prepare = None if prepare else False

    async def execute(self, statement: Sql) -> Rows:
        psycopg, values = _module("psycopg"), _with_literals(statement)
        tuples = psycopg.rows.tuple_row
        guard_hooks.announce(self._connection, statement.text)
        async with psycopg.AsyncRawCursor(self._connection, row_factory=tuples) as cursor:
            _decode_text(cursor)
            async with _synchronised(self._connection):
                await cursor.execute(statement.text, values, prepare=self._prepare, binary=True)
            return await cursor.fetchall() if cursor.rownumber is not None else []

    def in_transaction(self) -> bool:
        return BlockingDriver(self._connection).in_transaction()

    async def autocommits(self) -> bool:
        async with _synchronised(self._connection):
            return _psycopg_autocommits(self._connection)

    def begin(self) -> AbstractAsyncContextManager[object]:
        block: AbstractAsyncContextManager[object] = self._connection.transaction()
        return block

    def savepoint(self) -> AbstractAsyncContextManager[object]:
        return self.begin()

    async def connect(self) -> None:
        """Obtain the driver's connection now, so that `raw` can return it without awaiting."""

    def raw(self) -> Any:
        return self._connection

    def is_returned(self) -> bool:
        return False

    def is_outermost(self) -> bool:
        return True

    async def intact(self) -> bool:
        if _psycopg_status(self._connection) == "UNKNOWN":
            await self.execute(_PROBE)
        return _psycopg_status(self._connection) == "INTRANS"


class AsyncpgDriver(AsyncDriver):
    """The driver for asyncpg connections."""

    async def execute(self, statement: Sql) -> Rows:
        return list(map(tuple, await self._connection.fetch(statement.text, *statement.values)))

    def in_transaction(self) -> bool:
        return bool(self._connection.is_in_transaction()) and not self._connection.is_closed()

    async def autocommits(self) -> bool:
        return not self._connection.is_in_transaction() and not self._connection.is_closed()

    async def intact(self) -> bool:
        if self._connection.is_closed():
            await self.execute(_PROBE)
        return self.in_transaction()


class _AsyncAlchemyDriver(AsyncDriver):
    """The driver for asynchronous SQLAlchemy. It calls the blocking driver through `run_sync`."""

    HOW = _AlchemyDriver.HOW
    LENDS = True

    async def execute(self, statement: Sql) -> Rows:
        rows: Rows = await self._connection.run_sync(
            lambda blocking: _AlchemyDriver(blocking).execute(statement)
        )
        return rows

    def in_transaction(self) -> bool:
        return _AlchemyDriver(self._connection).in_transaction()

    async def autocommits(self) -> bool:
        return bool(await self._connection.run_sync(lambda it: _AlchemyDriver(it).autocommits()))

    def begin(self) -> AbstractAsyncContextManager[object]:
        block: AbstractAsyncContextManager[object] = self._connection.begin()
        return block

    def savepoint(self) -> AbstractAsyncContextManager[object]:
        block: AbstractAsyncContextManager[object] = self._connection.begin_nested()
        return block

    async def connect(self) -> None:
        self._raw = await self._connection.run_sync(lambda it: _AlchemyDriver(it).raw())

    def raw(self) -> Any:
        return self._raw

    def is_returned(self) -> bool:
        return _AlchemyDriver(self._connection).is_returned()

    async def intact(self) -> bool:
        return bool(await self._connection.run_sync(lambda it: _AlchemyDriver(it).intact()))


# --- which one ------------------------------------------------------------------------------------

_DRIVERS: dict[type, type[BlockingDriver | AsyncDriver]] = {}


def driver_of(connection: Any, prepare: bool = False) -> BlockingDriver | AsyncDriver:
    """Return the driver for a connection's library, or raise `UsageError` for an unknown
    library."""
    if (known := _DRIVERS.get(type(connection))) is not None:
        return known(connection, prepare)
    driver = _recognise(connection, prepare)
    # Cache the driver by the connection's class, but only for plain connections. For a proxy,
    # Django's connection or a scoped session, the class doesn't show which connection is behind it.
    if not driver.LENDS and failures.unwrapped(connection) is connection:
        _DRIVERS[type(connection)] = type(driver)
    return driver


def _recognise(connection: Any, prepare: bool) -> BlockingDriver | AsyncDriver:
    library = failures.library(connection)
    if library == "psycopg" and hasattr(connection, "transaction"):
        asynchronous = inspect.iscoroutinefunction(connection.commit)
        return (AsyncDriver if asynchronous else BlockingDriver)(connection, prepare)
    if library == "asyncpg" and hasattr(connection, "is_in_transaction"):
        return AsyncpgDriver(connection)
    if library == "django" and hasattr(connection, "in_atomic_block"):
        if connection.vendor != "postgresql":
            raise UsageError(f"Django's database is not PostgreSQL, but {connection.vendor}")
        return _DjangoDriver(connection)
    if library == "sqlalchemy" and hasattr(connection, "registry"):  # a `scoped_session`
        return driver_of(connection())
    if library == "sqlalchemy" and hasattr(connection, "in_transaction"):
        asynchronous = hasattr(connection, "run_sync")
        return _AsyncAlchemyDriver(connection) if asynchronous else _AlchemyDriver(connection)
    raise UsageError(
        f"a {type(connection).__name__} is not a connection to PostgreSQL that CipherMQ knows. "
        "The first argument is the connection that has your transaction, never a pool, an engine "
        "or a cursor: one of psycopg 3, asyncpg or Django, or SQLAlchemy's session or connection"
    )
