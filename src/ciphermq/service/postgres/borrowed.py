"""A borrowed connection to PostgreSQL, and the transactions in which the application gets it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import cached_property
from typing import Any, Final, cast

from ciphermq._common.threads import in_background
from ciphermq.client.database import failures, guard, guard_hooks, private_attributes
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.drivers import AsyncDriver, BlockingDriver, driver_of
from ciphermq.client.database.operations import Operation, perform, perform_async
from ciphermq.client.outbox.postgres_tables import TABLES
from ciphermq.transport import sockets

_CANCELLATION: Final = 0.25
"""Seconds for a cancelled task to cancel its statement and to roll back."""

APPLICATION = ApplicationSide(TABLES)
"""Only begins and ends transactions, so all services can share it."""


class BorrowedConnection:
    """A connection that the application gets as it is. Each block yields the application's `db`."""

    def __init__(self, connection: Any, *, is_async: bool = False) -> None:
        self.connection = connection
        self.is_async = is_async
        self.must_discard = False
        """Whether the pool must close the connection, since its state is not known."""
        self.wakes_relay = False
        """Whether a pool of ours is to notify another process's relay on this connection."""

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

    @contextmanager
    def disconnecting(self) -> Iterator[Callable[[], None]]:
        """Yields a function with which the event loop ends the transaction of a hung call.

        Otherwise the transaction's other messages would wait for its locks, and time out too.
        """
        raw = self.raw()
        if failures.library(raw) == "asyncpg":
            raw = private_attributes.asyncpg_socket(raw)
        # A descriptor of our own: the driver's may be closed and reused at any time.
        own = sockets.duplicate(raw.fileno()) if hasattr(raw, "fileno") else None

        def disconnect() -> None:
            if own is not None:
                with suppress(OSError):  # the block has ended
                    own.shutdown(socket.SHUT_RDWR)

        def after_cancellation() -> None:
            asyncio.get_running_loop().call_later(_CANCELLATION, disconnect)

        with own or nullcontext():
            yield after_cancellation if self.is_async else self.canceller(disconnect)

    def canceller(self, then: Callable[[], None] = lambda: None) -> Callable[[], None]:
        """A function with which any thread cancels a blocking connection's running statement."""
        raw = self.raw()
        request = getattr(raw, "cancel_safe", None) or getattr(raw, "cancel", None)

        def send() -> None:
            try:
                if request is not None:
                    request()
            finally:
                then()

        def cancel() -> None:
            self.must_discard = True  # a late request must not hit the next message's statement
            in_background(send)

        return cancel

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

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        """A transaction without an Inbox's entry."""
        with APPLICATION.transaction(self.connection, has_entry=False):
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

    def transaction(self) -> AbstractContextManager[Any]:  # type: ignore[override]
        """Inside a view's atomic block this is a savepoint, as `atomic` is."""
        is_inside = APPLICATION.in_transaction(self.connection)
        return self.savepoint() if is_inside else super().transaction()

    @contextmanager
    def savepoint(self) -> Iterator[Any]:
        with super().savepoint() as db:
            yield db
            if db.needs_rollback:  # Django would roll back without an error
                raise guard.broken()
