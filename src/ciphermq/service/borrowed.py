"""Wraps a connection from a pool or an ORM, and opens the transactions in which the application
uses it.
"""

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
"""Begins and ends transactions on the application's connections. It does nothing else, so all
services can share it.
"""

Begin = Callable[[Any], AbstractContextManager[object]]
"""A function that opens a guarded transaction on a connection, without writing an Inbox entry."""


def begin_in_postgres(connection: object) -> AbstractContextManager[object]:
    """Open a guarded transaction without an Inbox entry. This is the `Begin` for PostgreSQL."""
    return APPLICATION.transaction(connection, has_entry=False)


class BorrowedConnection:
    """A connection that is handed to the application unwrapped. The transaction and savepoint
    methods yield it as the application's `db`.
    """

    def __init__(self, connection: Any, *, is_async: bool = False) -> None:
        self.connection = connection
        self.is_async = is_async
        self.must_discard = False
        """Whether the pool must close the connection, since its state is not known."""

    def raw(self) -> Any:
        """Return the underlying connection of the database driver. A transaction must be open."""
        blocking = getattr(self.connection, "sync_session", self.connection)
        driver = driver_of(getattr(blocking, "sync_connection", blocking))
        return private_attributes.driver_connection(driver.raw())

    def check_driver(self) -> None:
        """Raise `InboxError` if the transaction guard doesn't support this version of the
        driver.
        """
        raw = self.raw()
        guard_hooks.hooks_for(failures.library(raw), type(raw))

    def perform(self, operation: Operation[None], *, prepare: bool = False) -> None:
        """Run an operation on this connection. The operation must not need CipherMQ's tables."""
        perform(operation, cast("BlockingDriver", driver_of(self.connection, prepare)).execute)

    async def perform_async(self, operation: Operation[None]) -> None:
        """Do what `perform` does, on an asynchronous connection."""
        await perform_async(operation, cast("AsyncDriver", driver_of(self.connection)).execute)

    @contextmanager
    def part(self) -> Iterator[BorrowedConnection]:
        """Yield the connection for one of several calls that share a transaction, and reset its
        options afterwards. The caller must call `committed` on each yielded object.
        """
        options = self._options
        yield self
        for owner, name, value in options:
            setattr(owner, name, value)

    @cached_property
    def _options(self) -> list[tuple[object, str, object]]:
        """The connection's attributes that a handler may change, as (owner, name, value), with the
        values from before the first call.
        """
        owner = getattr(self.connection, "sync_connection", self.connection)
        names = private_attributes.CONNECTION_OPTIONS
        return [(owner, name, getattr(owner, name)) for name in names if hasattr(owner, name)]

    def working(self) -> AbstractContextManager[Any]:
        """Return a block that yields `db`, inside a transaction that is already open on
        `connection`.
        """
        return nullcontext(self.connection)

    def working_async(self) -> AbstractAsyncContextManager[Any]:
        """Do what `working` does, on an asynchronous connection."""
        return nullcontext(self.connection)

    def has_hooks(self) -> bool:
        """Return whether `committed` would run code of the application's."""
        return False

    def committed(self) -> None:
        """Run whatever must follow the commit of the transaction around `working`."""

    async def committed_async(self) -> None:
        """Do what `committed` does, on an asynchronous connection."""

    def failed(self) -> None:
        """Clean up after an error has ended the connection's use. Does nothing after
        `committed`.
        """

    @contextmanager
    def transaction(self, begin: Begin = begin_in_postgres) -> Iterator[Any]:
        """Yield `db` inside a new transaction that writes no Inbox entry."""
        with begin(self.connection):
            yield self.connection

    @asynccontextmanager
    async def transaction_async(self) -> AsyncIterator[Any]:
        """Do what `transaction` does, on an asynchronous connection."""
        async with APPLICATION.transaction_async(self.connection, has_entry=False):
            yield self.connection

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        """Yield `db` inside a savepoint. Call this within `working` or `transaction`."""
        with APPLICATION.savepoint(self.connection):
            yield self.connection

    @asynccontextmanager
    async def savepoint_async(self) -> AsyncIterator[Any]:
        """Do what `savepoint` does, on an asynchronous connection."""
        async with APPLICATION.savepoint_async(self.connection):
            yield self.connection


class BorrowedDjangoConnection(BorrowedConnection):
    """Django's connection for the current thread."""

    _hooks: tuple[object, ...] = ()
    """The `on_commit` hooks that were added during a `part`. They are taken from Django, which
    would run them outside of their call's context.
    """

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
        """Open a transaction, or a savepoint if a view's atomic block is already open, as Django's
        `atomic` does.
        """
        is_inside = not self.connection.get_autocommit()
        return self.savepoint() if is_inside else super().transaction(begin)

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        db = self.connection
        with import_module("django.db.transaction").atomic(db.alias):
            yield db
            if db.needs_rollback:  # Django would roll back silently, so raise an error
                raise guard.broken()
