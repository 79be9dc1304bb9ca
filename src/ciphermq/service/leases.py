"""A borrowed connection to PostgreSQL, and the transactions in which the application gets it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Any

from ciphermq._common.threads import in_background
from ciphermq.client.database import failures, guard
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.drivers import driver_of
from ciphermq.client.outbox.postgres_tables import TABLES

APPLICATION = ApplicationSide(TABLES)
"""Only begins and ends transactions, so all services can share it."""


class Lease:
    """A connection that the application gets as it is. Each block yields the application's `db`."""

    def __init__(self, connection: Any, *, is_async: bool = False) -> None:
        self.connection = connection
        self.is_async = is_async
        self.is_spoilt = False
        """Whether the pool must close the connection, since its state is not known."""

    def canceller(self) -> Callable[[], None]:
        """A function with which any thread cancels a blocking connection's running statement."""
        raw = failures.unwrapped(driver_of(self.connection).raw())
        request = getattr(raw, "cancel_safe", None) or getattr(raw, "cancel", None)

        def cancel() -> None:
            self.is_spoilt = True  # a late request must not hit the next message's statement
            if request is not None:
                in_background(request)

        return cancel

    def working(self) -> AbstractContextManager[Any]:
        """A block inside a transaction that was begun on `connection`."""
        return nullcontext(self.connection)

    def working_async(self) -> AbstractAsyncContextManager[Any]:
        """Do what `working` does, on an asynchronous connection."""
        return nullcontext(self.connection)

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


class DjangoLease(Lease):
    """This thread's connection of Django's."""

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
