"""A borrowed connection, and the transactions in which the application gets it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from functools import cached_property
from importlib import import_module
from typing import Any, cast

from ciphermq.client.database import failures, guard, guard_hooks, private_attributes
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.drivers import AsyncDriver, BlockingDriver, driver_of
from ciphermq.client.database.operations import Operation, perform, perform_async
from ciphermq.client.outbox.postgres.postgres_tables import TABLES

APPLICATION = ApplicationSide(TABLES)
"""Only begins and ends transactions, so all services can share it."""

Begin = Callable[[Any], AbstractContextManager[object]]
"""Makes a guarded transaction on a connection, without an Inbox's entry."""


def begin_in_postgres(connection: object) -> AbstractContextManager[object]:
    """PostgreSQL's `Begin`."""
    return APPLICATION.transaction(connection, has_entry=False)


class BorrowedConnection:
    """A connection that the application gets as it is. Each block yields the application's `db`."""

    def __init__(self, connection: Any, *, is_async: bool = False) -> None:
        self.connection = connection
        self.is_async = is_async
        self.must_discard = False
        """Whether the pool must close the connection, since its state is not known."""

    def raw(self) -> Any:
        """The driver's connection, while a transaction is open."""
        blocking = getattr(self.connection, "sync_session", self.connection)
        driver = driver_of(getattr(blocking, "sync_connection", blocking))
        return private_attributes.driver_connection(driver.raw())

    def check_driver(self) -> None:
        """Raise `InboxError` if the guard can't hook this version of the driver."""
        raw = self.raw()
        guard_hooks.hooks_for(failures.library(raw), type(raw))

    def perform(self, operation: Operation[None], *, prepare: bool = False) -> None:
        """Run an operation that needs none of our tables."""
        perform(operation, cast("BlockingDriver", driver_of(self.connection, prepare)).execute)

    async def perform_async(self, operation: Operation[None]) -> None:
        """Do what `perform` does, on an asynchronous connection."""
        await perform_async(operation, cast("AsyncDriver", driver_of(self.connection)).execute)

    @contextmanager
    def part(self) -> Iterator[BorrowedConnection]:
        """The connection for one of several calls in a transaction. It has its own `committed`."""
        options = self._options
        yield self
        for owner, name, value in options:
            setattr(owner, name, value)

    @cached_property
    def _options(self) -> list[tuple[object, str, object]]:
        """What a call may set on the connection itself, as the first call has found it."""
        owner = getattr(self.connection, "sync_connection", self.connection)
        names = private_attributes.CONNECTION_OPTIONS
        return [(owner, name, getattr(owner, name)) for name in names if hasattr(owner, name)]

    def working(self) -> AbstractContextManager[Any]:
        """A block inside a transaction that was begun on `connection`."""
        return nullcontext(self.connection)

    def working_async(self) -> AbstractAsyncContextManager[Any]:
        """Do what `working` does, on an asynchronous connection."""
        return nullcontext(self.connection)

    def has_hooks(self) -> bool:
        """Whether `committed` would run code of the application's."""
        return False

    def committed(self) -> None:
        """The transaction around `working` has been committed."""

    async def committed_async(self) -> None:
        """Do what `committed` does, on an asynchronous connection."""

    def failed(self) -> None:
        """An error has ended the connection's use. Does nothing after `committed`."""

    @contextmanager
    def transaction(self, begin: Begin = begin_in_postgres) -> Iterator[Any]:
        """A transaction without an Inbox's entry."""
        with begin(self.connection):
            yield self.connection

    @asynccontextmanager
    async def transaction_async(self) -> AsyncIterator[Any]:
        """Do what `transaction` does, on an asynchronous connection."""
        async with APPLICATION.transaction_async(self.connection, has_entry=False):
            yield self.connection

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        """A savepoint inside `working` or `transaction`."""
        with APPLICATION.savepoint(self.connection):
            yield self.connection

    @asynccontextmanager
    async def savepoint_async(self) -> AsyncIterator[Any]:
        """Do what `savepoint` does, on an asynchronous connection."""
        async with APPLICATION.savepoint_async(self.connection):
            yield self.connection


class BorrowedDjangoConnection(BorrowedConnection):
    """This thread's connection of Django's."""

    _hooks: tuple[object, ...] = ()
    """The `on_commit` hooks of a `part`. Django would run them outside of their call's context."""

    @contextmanager
    def part(self) -> Iterator[BorrowedConnection]:
        db, part = self.connection, BorrowedDjangoConnection(self.connection)
        before = len(db.run_on_commit)
        yield part
        if db.needs_rollback:
            raise guard.broken()
        part._hooks = tuple(db.run_on_commit[before:])
        del db.run_on_commit[before:]

    def has_hooks(self) -> bool:
        return bool(self._hooks)

    def committed(self) -> None:
        if self._hooks:
            self.connection.run_on_commit = list(self._hooks)
            self.connection.run_and_clear_commit_hooks()

    def transaction(self, begin: Begin = begin_in_postgres) -> AbstractContextManager[Any]:  # type: ignore[override]
        """Inside a view's atomic block this is a savepoint, as `atomic` is."""
        is_inside = not self.connection.get_autocommit()
        return self.savepoint() if is_inside else super().transaction(begin)

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        db = self.connection
        with import_module("django.db.transaction").atomic(db.alias):
            yield db
            if db.needs_rollback:  # Django would roll back without an error
                raise guard.broken()
