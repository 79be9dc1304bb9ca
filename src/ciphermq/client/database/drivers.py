"""The application's connection, of whichever library, and its transaction.

A connection is recognised by the package of its class, so no library is imported that the
application doesn't use. Statements pass through the library itself, and so its logs, its hooks and
its knowledge of the transaction stay right.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import lru_cache
from importlib import import_module
from typing import Any, Final, TypeVar, cast

from ciphermq.client.database import failures
from ciphermq.client.database.operations import (
    PARAMETER,
    Operation,
    Rows,
    Sql,
    perform,
    perform_async,
)
from ciphermq.client.database.schema import TableSet
from ciphermq.errors import CipherMQError, UsageError

T = TypeVar("T")

_PROBE: Final = Sql("SELECT 1")
"""Fails in a transaction that has failed, whose ``COMMIT`` would roll back without an error."""


class ApplicationSide:
    """Runs operations on `tables` on connections of the application. Any thread may call it."""

    def __init__(self, tables: TableSet, *, prepare: bool = False) -> None:
        """`prepare`: whether psycopg may prepare our statements."""
        if not isinstance(cast("object", prepare), bool):  # "false" would count as true
            raise UsageError(f"prepare is True or False, not {prepare!r}")
        self._prepare = prepare
        self._tables = tables
        self._checked = False

    def run(self, connection: object, operation: Operation[T], *, transactional: bool = True) -> T:
        """Run `operation` in the open transaction of `connection`.

        Raises `UsageError` in autocommit mode without one, unless it is not `transactional`.
        """
        driver = self._blocking(connection)
        with self._explained():
            if transactional and driver.autocommits():
                raise self._autocommit(driver.HOW)
            return perform(self._after_check(operation), driver.execute)

    async def run_async(
        self, connection: object, operation: Operation[T], *, transactional: bool = True
    ) -> T:
        """Do what `run` does, on an asynchronous connection."""
        driver = self._asynchronous(connection)
        with self._explained():
            if transactional and await driver.autocommits():
                raise self._autocommit(driver.HOW)
            return await perform_async(self._after_check(operation), driver.execute)

    def create_tables(self, connection: object) -> None:
        """Create or upgrade the tables in the open transaction, as a migration does."""
        driver = self._blocking(connection)
        with self._explained():
            perform(self._tables.create(), driver.execute)

    @contextmanager
    def transaction(
        self, connection: object, on_commit: Callable[[], None] = lambda: None
    ) -> Iterator[None]:
        """Begin a transaction. If the block ends without an error, it has been committed.

        `on_commit` is called after the commit, also if a hook of Django's raises then.
        """
        driver = self._blocking(connection)
        with self._explained():
            _refuse_pipeline(connection)
            if driver.in_transaction():
                raise self._nested()
            block = driver.begin()
            block.__enter__()
        committed = driver.watch_commit()
        try:
            yield
            with self._explained():
                if not driver.intact():
                    raise self._broken()
        except BaseException as error:
            # Not `with`: the block's error is to be raised, even if the rollback fails on a lost
            # connection, or the library would swallow that error.
            with suppress(Exception):
                block.__exit__(type(error), error, error.__traceback__)
            raise
        try:
            block.__exit__(None, None, None)
        except BaseException:
            if committed():
                on_commit()
                raise
            with self._explained(committing=True):
                raise
        on_commit()

    @asynccontextmanager
    async def transaction_async(self, connection: object) -> AsyncIterator[None]:
        """Do what `transaction` does, on an asynchronous connection."""
        driver = self._asynchronous(connection)
        with self._explained():
            _refuse_pipeline(connection)
            if driver.in_transaction():
                raise self._nested()
            block = driver.begin()
            await block.__aenter__()
        try:
            yield
            with self._explained():
                if not await driver.intact():
                    raise self._broken()
        except BaseException as error:
            with suppress(Exception):
                await block.__aexit__(type(error), error, error.__traceback__)
            raise
        # asyncpg has no hooks, and lets the errors of its socket through.
        with self._explained(committing=True, hooks=not isinstance(driver, _AsyncpgDriver)):
            await block.__aexit__(None, None, None)

    def in_transaction(self, connection: object) -> bool:
        """Whether `transaction` would be refused, since one is open."""
        with self._explained():
            return _driver(connection).in_transaction()

    def _after_check(self, operation: Operation[T]) -> Operation[T]:
        if not self._checked:
            yield from self._tables.check()
            self._checked = True
        return (yield from operation)

    @contextmanager
    def _explained(self, *, committing: bool = False, hooks: bool = True) -> Iterator[None]:
        try:
            yield
        except CipherMQError:
            raise
        except Exception as error:
            # The application catches its driver's classes: to repeat a transaction, and for a
            # deferred constraint or a hook of its own that fails at the commit.
            of_socket = isinstance(error, OSError) and not (committing and hooks)
            theirs = of_socket or failures.library(error) is not None
            conflict = failures.sqlstate(error) in failures.CONFLICTS
            if not theirs or conflict or (committing and not failures.is_temporary(error)):
                raise
            raise failures.explained(error, self._tables, "the application's database") from error

    def _blocking(self, connection: object) -> _BlockingDriver:
        driver = _driver(connection, self._prepare)
        if not isinstance(driver, _BlockingDriver):
            raise UsageError(
                f"this {type(connection).__name__} is asynchronous: use `async with`, or await the "
                f"{self._tables.name}'s method whose name ends in `_async`"
            )
        return driver

    def _asynchronous(self, connection: object) -> _AsyncDriver:
        driver = _driver(connection, self._prepare)
        if isinstance(driver, _BlockingDriver):
            raise UsageError(
                f"this {type(connection).__name__} is not asynchronous: use `with`, or the "
                f"{self._tables.name}'s method without `_async`"
            )
        return driver

    def _autocommit(self, how: str) -> UsageError:
        return UsageError(
            f"the connection is in autocommit mode and no transaction is open, so the "
            f"{self._tables.name} and your own changes would not be committed together: {how}"
        )

    def _nested(self) -> UsageError:
        return UsageError(
            "the connection is in the middle of another transaction, which even a query may have "
            f"begun: commit it first, and make your own writes inside the {self._tables.name}'s"
        )

    def _broken(self) -> UsageError:
        return UsageError(
            "the transaction was committed or rolled back inside its block, or a statement of it "
            f"has failed: leave its end to the {self._tables.name}, and put a savepoint around a "
            "statement that may fail"
        )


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
    """The values, with each list as an array's text. psycopg takes longer to adapt a few short
    lists than to run their statement."""
    return [
        f"{{{','.join(map(_element, value))}}}" if isinstance(value, list) else value
        for value in statement.values
    ]


def _element(value: object) -> str:
    if value is None:
        return "NULL"
    text = f"\\x{value.hex()}" if isinstance(value, bytes) else str(value)
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _plain(rows: Any) -> Rows:
    """The rows as tuples. psycopg2, under Django or SQLAlchemy, has views in place of bytes."""
    return [tuple(bytes(v) if isinstance(v, memoryview) else v for v in row) for row in rows]


# --- blocking -------------------------------------------------------------------------------------


class _BlockingDriver:
    """psycopg, and the interface of the other blocking drivers."""

    HOW = "write inside `with connection.transaction():`"

    def __init__(self, connection: Any, prepare: bool = False) -> None:
        self._connection = connection
        self._prepare = None if prepare else False  # None: after a few runs

    def execute(self, statement: Sql) -> Rows:
        # Not `cursor()`: the application may have chosen other kinds of cursor and row.
        psycopg, values = import_module("psycopg"), _with_literals(statement)
        with psycopg.RawCursor(self._connection, row_factory=psycopg.rows.tuple_row) as cursor:
            with _synchronised(self._connection):
                cursor.execute(statement.text, values, prepare=self._prepare, binary=True)
            return cursor.fetchall() if cursor.rownumber is not None else []

    def in_transaction(self) -> bool:
        return _psycopg_status(self._connection) in ("ACTIVE", "INTRANS", "INERROR")

    def autocommits(self) -> bool:
        """Whether the next statement would be committed at once."""
        with _synchronised(self._connection):
            return _psycopg_autocommits(self._connection)

    def watch_commit(self) -> Callable[[], bool]:
        """Return a function that tells after an error whether the commit came before it."""
        return lambda: False

    def begin(self) -> AbstractContextManager[object]:
        block: AbstractContextManager[object] = self._connection.transaction()
        return block

    def intact(self) -> bool:
        """Whether the transaction of `begin` is open, and can be committed."""
        if _psycopg_status(self._connection) == "UNKNOWN":
            self.execute(_PROBE)  # raises that the connection is lost
        return _psycopg_status(self._connection) == "INTRANS"


def _psycopg_status(connection: Any) -> str:
    return str(connection.info.transaction_status.name)


def _psycopg_autocommits(connection: Any) -> bool:
    return connection.autocommit and _psycopg_status(connection) == "IDLE"


def _in_pipeline(connection: Any) -> bool:
    return hasattr(connection, "pgconn") and bool(connection.pgconn.pipeline_status)


def _synchronised(connection: Any) -> Any:
    """A block that waits for pending results at both ends, as psycopg's nested pipeline does."""
    return connection.pipeline() if _in_pipeline(connection) else nullcontext()


def _refuse_pipeline(connection: Any) -> None:
    if _in_pipeline(connection):
        raise UsageError(
            "the connection is in psycopg's pipeline mode, which holds back the results that this "
            "call needs: make the call outside `pipeline()`. A pipeline may begin and end inside "
            "the block of an Inbox's transaction"
        )


class _DjangoDriver(_BlockingDriver):
    HOW = "write inside `with transaction.atomic():`, or set ATOMIC_REQUESTS"

    def execute(self, statement: Sql) -> Rows:
        with self._connection.cursor() as cursor:
            with _synchronised(self._connection.connection):
                cursor.execute(_with_percent(statement.text), _named(statement))
            return _plain(cursor.fetchall()) if cursor.description else []

    def in_transaction(self) -> bool:
        # Django's TestCase has a block around each test, which `atomic(durable=True)` ignores too.
        blocks = self._connection.atomic_blocks
        if blocks:
            return not getattr(blocks[-1], "_from_testcase", False)
        return not self._connection.get_autocommit()

    def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    def watch_commit(self) -> Callable[[], bool]:
        calls: list[bool] = []
        # Inside a TestCase nothing is committed, and the test may count the hooks.
        if len(self._connection.atomic_blocks) == 1:
            self._connection.on_commit(lambda: calls.append(True))
        return lambda: bool(calls)

    def begin(self) -> AbstractContextManager[object]:
        atomic = import_module("django.db.transaction").atomic
        block: AbstractContextManager[object] = atomic(self._connection.alias, durable=True)
        return block

    def intact(self) -> bool:
        if self._connection.needs_rollback:
            return False
        idle, failed = 0, 3  # libpq's numbers, in psycopg and psycopg2
        return self._connection.connection.info.transaction_status not in (idle, failed)


class _AlchemyDriver(_BlockingDriver):
    HOW = 'use an engine or a connection without isolation_level="AUTOCOMMIT"'

    def _core(self) -> Any:
        """The session's present connection."""
        is_session = hasattr(self._connection, "get_bind")
        core = self._connection.connection() if is_session else self._connection
        if core.dialect.name != "postgresql":
            raise UsageError(f"SQLAlchemy's database is not PostgreSQL, but {core.dialect.name}")
        return core

    def execute(self, statement: Sql) -> Rows:
        core = self._core()
        _refuse_pipeline(core.connection.driver_connection)
        result = core.execute(_with_colons(statement.text), _named(statement))
        return _plain(result) if result.returns_rows else []

    def in_transaction(self) -> bool:
        # A session that is bound to a connection joins its transaction, and never commits that.
        both: tuple[Any, Any] = self._connection, getattr(self._connection, "bind", None)
        return any(hasattr(each, "in_transaction") and each.in_transaction() for each in both)

    def autocommits(self) -> bool:
        return bool(getattr(self._core().connection.dbapi_connection, "autocommit", False))

    def begin(self) -> AbstractContextManager[object]:
        block: AbstractContextManager[object] = self._connection.begin()
        return block

    def intact(self) -> bool:
        transaction = self._connection.get_transaction()
        if transaction is None or not transaction.is_active:
            return False
        raw = self._core().connection.driver_connection
        if failures.library(raw) != "psycopg" or _psycopg_status(raw) != "INTRANS":
            self.execute(_PROBE)
        return True


# --- asynchronous ---------------------------------------------------------------------------------


class _AsyncDriver:
    """psycopg, and the interface of the other asynchronous drivers."""

    HOW = "write inside `async with connection.transaction():`"

    def __init__(self, connection: Any, prepare: bool = False) -> None:
        self._connection = connection
        self._prepare = None if prepare else False  # None: after a few runs

    async def execute(self, statement: Sql) -> Rows:
        psycopg, values = import_module("psycopg"), _with_literals(statement)
        tuples = psycopg.rows.tuple_row
        async with psycopg.AsyncRawCursor(self._connection, row_factory=tuples) as cursor:
            async with _synchronised(self._connection):
                await cursor.execute(statement.text, values, prepare=self._prepare, binary=True)
            return await cursor.fetchall() if cursor.rownumber is not None else []

    def in_transaction(self) -> bool:
        return _BlockingDriver(self._connection).in_transaction()

    async def autocommits(self) -> bool:
        async with _synchronised(self._connection):
            return _psycopg_autocommits(self._connection)

    def begin(self) -> AbstractAsyncContextManager[object]:
        block: AbstractAsyncContextManager[object] = self._connection.transaction()
        return block

    async def intact(self) -> bool:
        if _psycopg_status(self._connection) == "UNKNOWN":
            await self.execute(_PROBE)
        return _psycopg_status(self._connection) == "INTRANS"


class _AsyncpgDriver(_AsyncDriver):
    async def execute(self, statement: Sql) -> Rows:
        return list(map(tuple, await self._connection.fetch(statement.text, *statement.values)))

    def in_transaction(self) -> bool:
        return bool(self._connection.is_in_transaction()) and not self._connection.is_closed()

    async def autocommits(self) -> bool:
        return not self._connection.is_in_transaction() and not self._connection.is_closed()

    async def intact(self) -> bool:
        await self._connection.execute(_PROBE.text)
        return self.in_transaction()


class _AsyncAlchemyDriver(_AsyncDriver):
    """Runs the blocking driver's methods as SQLAlchemy runs its own."""

    HOW = _AlchemyDriver.HOW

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

    async def intact(self) -> bool:
        return bool(await self._connection.run_sync(lambda it: _AlchemyDriver(it).intact()))


# --- which one ------------------------------------------------------------------------------------


def _driver(connection: Any, prepare: bool = False) -> _BlockingDriver | _AsyncDriver:
    library = failures.library(connection)
    if library == "psycopg" and hasattr(connection, "transaction"):
        asynchronous = inspect.iscoroutinefunction(connection.commit)
        return (_AsyncDriver if asynchronous else _BlockingDriver)(connection, prepare)
    if library == "asyncpg" and hasattr(connection, "is_in_transaction"):
        return _AsyncpgDriver(connection)
    if library == "django" and hasattr(connection, "in_atomic_block"):
        if connection.vendor != "postgresql":
            raise UsageError(f"Django's database is not PostgreSQL, but {connection.vendor}")
        return _DjangoDriver(connection)
    if library == "sqlalchemy" and hasattr(connection, "registry"):  # a `scoped_session`
        return _driver(connection())
    if library == "sqlalchemy" and hasattr(connection, "in_transaction"):
        asynchronous = hasattr(connection, "run_sync")
        return _AsyncAlchemyDriver(connection) if asynchronous else _AlchemyDriver(connection)
    raise UsageError(
        f"a {type(connection).__name__} is not a connection to PostgreSQL that CipherMQ knows. "
        "The first argument is the connection that has your transaction, never a pool, an engine "
        "or a cursor: one of psycopg 3, asyncpg or Django, or SQLAlchemy's session or connection"
    )
