"""A service's database in PostgreSQL."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import Any, Final, TypeVar

from ciphermq._common.threads import in_thread
from ciphermq.client.database import failures
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.connection import OwnConnection
from ciphermq.client.database.operations import Operation, query
from ciphermq.client.database.schema import TableSet
from ciphermq.client.identity.identity import Identity
from ciphermq.client.inbox.postgres_inbox import PostgresInbox
from ciphermq.client.outbox.base import OutboxBase
from ciphermq.client.outbox.postgres_outbox import PostgresOutbox
from ciphermq.client.outbox.postgres_tables import TABLES
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import InboxError, Requeue, UsageError
from ciphermq.protocol.message import Payload
from ciphermq.service import attempt_counts
from ciphermq.service.connections import connections_of
from ciphermq.service.database import ServiceDatabase, claim_outbox

T = TypeVar("T")

HISTORY_TABLES: Final = TableSet("service", attempt_counts.SCHEMA, failure=InboxError)

_ONE_AT_A_TIME: Final = "SELECT 1 FROM pg_advisory_xact_lock(hashtext('ciphermq service'))"
"""``CREATE TABLE IF NOT EXISTS`` fails when two replicas race."""


class PostgresDatabase(ServiceDatabase):
    """One schema, which all replicas of the service share."""

    default_concurrency = 4
    is_local = False

    def __init__(self, where: object, identity: Callable[[], Identity], receipts: Receipts) -> None:
        super().__init__(identity, receipts)
        self._pool = connections_of(where)
        self._inbox = PostgresInbox(self._pool.address)
        self._history = OwnConnection(self._pool.address, HISTORY_TABLES)
        self._application = ApplicationSide(TABLES)
        self._opened_outbox: PostgresOutbox | None = None
        """The Outbox, once its tables are there."""

    def _outbox(self) -> PostgresOutbox:
        if self._opened_outbox is None:  # threads that race do this twice, which does no harm
            identity, address = self.identity(), self._pool.address
            remedy = "a database or a schema of its own, as in ?options=-csearch_path%3DSCHEMA"
            with PostgresOutbox(address, identity=identity, receipts=self.receipts) as outbox:
                outbox.create_tables()
                outbox._write(claim_outbox(identity.name, remedy))  # noqa: SLF001
            self._opened_outbox = outbox
        return self._opened_outbox

    def check_function(self, *, is_async: bool, concurrency: int | None = None) -> None:
        self._pool.check(is_async=is_async)

    def open(self) -> OutboxBase:
        outbox = self._outbox()
        self._inbox.create_tables()
        self._history.create_tables()
        self.update_history(attempt_counts.prune())  # a missing right shows now
        self._history.close()  # until a message fails
        return outbox

    @asynccontextmanager
    async def pooling(self, size: int) -> AsyncIterator[None]:
        try:
            async with self._pool.pooling(size):
                yield
        finally:
            self._inbox.close()
            self._history.close()
            if self._opened_outbox is not None:
                self._opened_outbox.close()

    def read(self, operation: Operation[T]) -> T:
        return self._outbox()._read(operation)  # noqa: SLF001

    def update_history(self, operation: Operation[T]) -> T:
        return self._history.run(operation)

    def inbox(self) -> AbstractContextManager[PostgresInbox]:
        return nullcontext(self._inbox)

    @contextmanager
    def handling(self, inbox: PostgresInbox, message: Message) -> Iterator[Any]:
        with ExitStack() as stack:
            with _borrowing():
                db = stack.enter_context(self._pool.connection())
            with _beginning():
                stack.enter_context(inbox.transaction(db, message))
            yield db

    @asynccontextmanager
    async def handling_async(self, inbox: PostgresInbox, message: Message) -> AsyncIterator[Any]:
        async with AsyncExitStack() as stack:
            with _borrowing():
                db = await stack.enter_async_context(self._pool.connection_async())
            with _beginning():
                await stack.enter_async_context(inbox.transaction(db, message))
            yield db

    @contextmanager
    def transaction(self, *, alone: bool = False) -> Iterator[Any]:
        self._pool.check(is_async=False)
        with self._pool.connection() as db, self._application.transaction(db):
            if alone:
                self._application.run(db, query(_ONE_AT_A_TIME))
            yield db

    @asynccontextmanager
    async def transaction_async(self, *, alone: bool = False) -> AsyncIterator[Any]:
        self._pool.check(is_async=True)
        async with self._pool.connection_async() as db, self._application.transaction_async(db):
            if alone:
                await self._application.run_async(db, query(_ONE_AT_A_TIME))
            yield db

    def add(self, db: object, payload: Payload, *, receipts: bool, **options: Any) -> str:
        return self._outbox()._add_message(db, payload, receipts=receipts, **options)  # noqa: SLF001

    async def add_async(
        self, db: object, payload: Payload, *, receipts: bool, **options: Any
    ) -> str:
        outbox = self._opened_outbox or await in_thread(self._outbox)
        return await outbox._add_message_async(db, payload, receipts=receipts, **options)  # noqa: SLF001


@contextmanager
def _borrowing() -> Iterator[None]:
    """It is never a message's fault that there is no connection."""
    try:
        yield
    except UsageError as error:
        raise InboxError(str(error)) from error
    except Exception as error:
        raise Requeue(f"no connection to the database: {failures.reason(error)}") from error


@contextmanager
def _beginning() -> Iterator[None]:
    """End the service if the pool's connections don't suit: every message would be rejected."""
    try:
        yield
    except UsageError as error:
        raise InboxError(str(error)) from error
