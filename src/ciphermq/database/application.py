"""Runs our operations, and begins and commits transactions, on the application's connection."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from typing import Any, Final, Self, cast

from ciphermq.database import failures, guard, guard_hooks
from ciphermq.database.drivers import (
    AsyncDriver,
    AsyncpgDriver,
    BlockingDriver,
    driver_of,
    refuse_pipeline,
)
from ciphermq.database.operations import (
    Operation,
    Rows,
    Sql,
    perform,
    perform_async,
)
from ciphermq.database.schema import TableSet
from ciphermq.errors import CipherMQError, UsageError

_NO_CURSOR: Final = "34000"
_FAILED: Final = "25P02"


class ApplicationSide:
    """Runs operations on our tables through the application's connections. Any thread may use
    it."""

    def __init__(self, tables: TableSet, *, prepare: bool = False) -> None:
        """`prepare` is whether psycopg may prepare our statements."""
        if not isinstance(cast("object", prepare), bool):  # the text "false" would count as true
            raise UsageError(f"prepare is True or False, not {prepare!r}")
        self._prepare = prepare
        self._tables = tables
        self._checked = False
        self._explained = _ExplainedErrors(tables)
        self._explained_commit = _ExplainedErrors(tables, committing=True)
        # The application's commit hooks may raise an `OSError` of their own. asyncpg has no such
        # hooks, so an `OSError` during its commit always comes from its socket.
        self._explained_asyncpg_commit = _ExplainedErrors(tables, committing=True, hooks=False)

    def run[T](
        self, connection: object, operation: Operation[T], *, transactional: bool = True
    ) -> T:
        """Run `operation` in the open transaction of `connection`.

        Raises `UsageError` if the connection is in autocommit mode and has no open transaction,
        unless `transactional` is False.
        """
        driver = self._blocking(connection)
        with self._explained:
            if transactional and driver.autocommits():
                raise self._autocommit(driver.HOW)
            return perform(self._after_check(operation), driver.execute)

    async def run_async[T](
        self, connection: object, operation: Operation[T], *, transactional: bool = True
    ) -> T:
        """Do what `run` does, on an asynchronous connection."""
        driver = self._asynchronous(connection)
        with self._explained:
            if transactional and await driver.autocommits():
                raise self._autocommit(driver.HOW)
            return await perform_async(self._after_check(operation), driver.execute)

    def ask(self, connection: object, query: str) -> Rows:
        """Run a query that needs none of our tables."""
        with self._explained:
            return self._blocking(connection).execute(Sql(query))

    async def ask_async(self, connection: object, query: str) -> Rows:
        """Do what `ask` does, on an asynchronous connection."""
        with self._explained:
            return await self._asynchronous(connection).execute(Sql(query))

    def create_tables(self, connection: object) -> None:
        """Create or upgrade the tables in the open transaction, as a migration does."""
        driver = self._blocking(connection)
        with self._explained:
            perform(self._tables.create(), driver.execute)

    @contextmanager
    def transaction(
        self,
        connection: object,
        on_commit: Callable[[], None] = lambda: None,
        *,
        has_entry: bool = True,
        joined: guard.JoinedWrite | None = None,
    ) -> Iterator[guard.TransactionGuard]:
        """Begin a transaction, and yield its guard. If the block ends without an error, the whole
        transaction has been committed.

        `on_commit` is called after the commit, even if one of Django's commit hooks raises.
        `has_entry` is whether the transaction writes an Inbox entry, the row that records a message
        as done. If it doesn't, the block may begin with ``SET TRANSACTION``. `joined` is a write to
        send in the same round trip as ``BEGIN`` if possible. The guard's `has_made_joined_write`
        tells whether that write was made.
        """
        driver = self._blocking(connection)
        with _Guarding(driver, guard.TransactionGuard(cursor=has_entry, joined=joined)) as guarding:
            with self._explained:
                self._check_idle(connection, driver)
                guarding.before_begin()
                block = driver.begin()
                block.__enter__()
            committed = driver.watch_commit()
            try:
                with self._explained:
                    for statement in guarding.open():
                        driver.execute(Sql(statement))
                yield guarding.guard
                with self._explained:
                    for statement in guarding.close(driver.intact()):
                        driver.execute(Sql(statement))
            except BaseException as error:
                # The block's own error must be raised, even if the rollback fails on a lost
                # connection or the library would swallow the error. A `with` statement wouldn't
                # guarantee that.
                with suppress(Exception):
                    block.__exit__(type(error), error, error.__traceback__)
                raise
            try:
                block.__exit__(None, None, None)
            except BaseException:
                if committed() or guarding.guard.has_committed:
                    guarding.check_committed(self._tables)
                    on_commit()
                    raise
                with self._explained_commit:
                    raise
            guarding.check_committed(self._tables)
        on_commit()

    @asynccontextmanager
    async def transaction_async(
        self, connection: Any, *, has_entry: bool = True, joined: guard.JoinedWrite | None = None
    ) -> AsyncIterator[guard.TransactionGuard]:
        """Do what `transaction` does, on an asynchronous connection."""
        driver = self._asynchronous(connection)
        with _Guarding(driver, guard.TransactionGuard(cursor=has_entry, joined=joined)) as guarding:
            with self._explained:
                self._check_idle(connection, driver)
                guarding.before_begin()
                block = driver.begin()
                await block.__aenter__()
            try:
                with self._explained:
                    await driver.connect()
                    for statement in guarding.open():
                        await driver.execute(Sql(statement))
                yield guarding.guard
                with self._explained:
                    for statement in guarding.close(await driver.intact()):
                        await driver.execute(Sql(statement))
            except BaseException as error:
                with suppress(Exception):
                    await block.__aexit__(type(error), error, error.__traceback__)
                raise
            is_asyncpg = isinstance(driver, AsyncpgDriver)
            with self._explained_asyncpg_commit if is_asyncpg else self._explained_commit:
                await block.__aexit__(None, None, None)
            guarding.check_committed(self._tables)

    def savepoint(self, connection: object) -> AbstractContextManager[object]:
        """Return the library's own context manager for a savepoint in the open transaction."""
        return self._blocking(connection).savepoint()

    def savepoint_async(self, connection: object) -> AbstractAsyncContextManager[object]:
        """Do what `savepoint` does, on an asynchronous connection."""
        return self._asynchronous(connection).savepoint()

    def in_transaction(self, connection: object) -> bool:
        """Return whether the connection has an open transaction, so that `transaction` would refuse
        it.
        """
        with self._explained:
            return driver_of(connection).in_transaction()

    def _after_check[T](self, operation: Operation[T]) -> Operation[T]:
        if not self._checked:
            yield from self._tables.check()
            self._checked = True
        return (yield from operation)

    def _blocking(self, connection: object) -> BlockingDriver:
        # A connection from one of our own pools has the attribute `ciphermq_session`. It may always
        # prepare statements, because our login turns preparing off if it finds a pooler.
        driver = driver_of(connection, self._prepare or hasattr(connection, "ciphermq_session"))
        if not isinstance(driver, BlockingDriver):
            raise UsageError(
                f"this {type(connection).__name__} is asynchronous: use `async with`, or await the "
                "method whose name ends in `_async`, such as `await service.send_async(db, …)`"
            )
        return driver

    def _asynchronous(self, connection: object) -> AsyncDriver:
        driver = driver_of(connection, self._prepare)
        if isinstance(driver, BlockingDriver):
            raise UsageError(
                f"this {type(connection).__name__} is not asynchronous: use `with`, or the "
                "method without `_async`, such as `service.send(db, …)`"
            )
        return driver

    def _autocommit(self, how: str) -> UsageError:
        return UsageError(
            f"the connection is in autocommit mode and no transaction is open, so the "
            f"{self._tables.name} and your own changes would not be committed together: {how}"
        )

    def _check_idle(self, connection: object, driver: BlockingDriver | AsyncDriver) -> None:
        refuse_pipeline(connection)
        if driver.in_transaction():
            raise UsageError(
                "the connection is in the middle of another transaction, which even a query may "
                f"have begun: commit it first, and make your own writes inside the "
                f"{self._tables.name}'s"
            )


class _ExplainedErrors:
    """A context manager that turns a driver's error into one of ours. It has no mutable state, so
    all threads and transactions share it.
    """

    def __init__(self, tables: TableSet, *, committing: bool = False, hooks: bool = True) -> None:
        """Create the context manager for errors about `tables`.

        `committing` says that the block commits a transaction. `hooks` says whether the
        application's commit hooks may run in the block.
        """
        self._tables = tables
        self._committing = committing
        self._hooks = hooks

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if not isinstance(error, Exception) or isinstance(error, CipherMQError):
            return
        committing = self._committing
        state = failures.sqlstate(error)
        if state == _NO_CURSOR or (committing and state == _FAILED):
            raise guard.broken() from error
        # Some errors are not translated, because the application catches them by their class. These
        # are a serialisation failure or deadlock, after which the application repeats the
        # transaction, and the failure of a deferred constraint or of a commit hook.
        of_socket = isinstance(error, OSError) and not (committing and self._hooks)
        of_driver = of_socket or failures.library(error) is not None
        is_conflict = state in failures.CONFLICTS
        if not of_driver or is_conflict or (committing and not failures.is_temporary(error)):
            return
        raise failures.explained(error, self._tables, "the application's database") from error


class _Guarding:
    """Installs a guard on the driver's connection for one transaction, and removes it
    afterwards."""

    def __init__(self, driver: BlockingDriver | AsyncDriver, new: guard.TransactionGuard) -> None:
        self.guard = new
        self.guard.is_returned = driver.is_returned
        self._driver = driver
        self._hooks: guard_hooks.Hooks | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._hooks is not None:
            self._hooks.remove()

    def before_begin(self) -> None:
        if not self._driver.LENDS:
            self._hooks = guard_hooks.install(self._driver.raw(), self.guard)

    def open(self) -> list[str]:
        """Return the guard's opening statements that the caller must run after ``BEGIN``.

        The list is empty if the hooks send those statements together with the library's ``BEGIN``.
        This method also installs the hooks on the driver's connection, unless that was done.
        """
        if self._hooks is not None:
            if self._hooks.joins_commands:
                return []
        elif self._driver.is_outermost():
            self._hooks = guard_hooks.install(self._driver.raw(), self.guard)
            if self._hooks.joins_commands and not self._hooks.in_transaction():
                # The library has not sent ``BEGIN`` yet, so the hooks will add the statements to
                # it.
                return []
        return [] if self._hooks is None else list(self.guard.opening)

    def close(self, intact: bool) -> list[str]:
        """Raise unless the transaction is intact, and allow the library to commit it.

        Returns the guard's statements that won't be sent with the library's ``COMMIT``.
        """
        if not intact:
            raise guard.broken()
        if self._hooks is None:
            return []
        self.guard.check_whole(self._hooks.in_transaction())
        self.guard.may_commit = True
        if self._hooks.joins_commands:
            return []
        # These hooks can't see the library's commit, so turn the guard off now, before that commit.
        self.guard.is_off = True
        closing = self.guard.closing
        return ["; ".join(closing)] if self._hooks.accepts_scripts else closing

    def check_committed(self, tables: TableSet) -> None:
        """Raise unless the commit that the library has reported is durable."""
        self.__exit__()
        sees_commit = self._hooks is not None and self._hooks.joins_commands
        if sees_commit and self.guard.has_begun and not self.guard.has_committed:
            # One of the application's listeners ended the transaction before the library's commit.
            raise guard.broken()
        if self.guard.lacks_standby:
            raise failures.lacks_standby(tables)
