"""A service's database in SQLite. Each thread has a connection of its own."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar

from ciphermq._common import clock
from ciphermq.client.database.operations import Operation
from ciphermq.client.identity.identity import Identity
from ciphermq.client.inbox.sqlite_inbox import Inbox
from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.sqlite_store import SqliteOutboxStore
from ciphermq.client.outbox.sqlite_tables import SCHEMA, perform_on
from ciphermq.client.outbox.store import OutboxStore, adding_key
from ciphermq.client.receiving.inbox_base import TransactionWork
from ciphermq.client.receiving.messages import Message
from ciphermq.client.sqlite import SqliteStore, begin_as_a_write_would
from ciphermq.errors import InboxError, StoreError, UsageError
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.service import attempt_counts
from ciphermq.service.database import ServiceDatabase, SharedTransaction, claim_outbox
from ciphermq.service.sqlite.guard import SqliteGuard, cancelling, guarding
from ciphermq.service.sqlite.writers import WriterQueue

T = TypeVar("T")

_LONGEST_RUN: Final = 2.0
_PAUSE: Final = 0.11
"""SQLite has no queue for its write lock: a waiting writer looks every 0.1 s. So handlers pause
after each `_LONGEST_RUN`, or a backlog would lock out the relay and the application."""

_writing: ContextVar[Path | None] = ContextVar("ciphermq_writing", default=None)


class SqliteDatabase(ServiceDatabase):
    """One file, with the application's tables, the Inbox and the Outbox."""

    default_concurrency = 1
    is_local = True

    def __init__(
        self,
        path: Path,
        identity: Callable[[], Identity],
        receipts: Receipts,
        on_connect: Sequence[Callable[[sqlite3.Connection], object]],
    ) -> None:
        super().__init__(identity, receipts)
        self._path = path
        self._on_connect = on_connect
        self._writers = WriterQueue()
        self._busy_since = self._busy_until = 0.0

    @cached_property
    def _outbox(self) -> SqliteOutboxStore:
        keys = adding_key(self.identity())
        return SqliteOutboxStore(self._path.resolve(), self._connect, keys, self.receipts)

    def _connect(self) -> closing[SqliteStore]:
        if not self._path.parent.is_dir():
            raise UsageError(f"the directory of the database {self._path} doesn't exist")
        # A web framework may enter a transaction, use it and leave it in three threads.
        return closing(
            SqliteStore(self._path, name="outbox", schema=SCHEMA, failure=StoreError, movable=True)
        )

    def _set_up(self, db: Any) -> None:
        """Call the application's hooks. Our own queries need tuples, so its row factory waits."""
        for function in self._on_connect:
            function(db)
        if self._on_connect:
            db.commit()
            db.isolation_level = None
            db.execute("PRAGMA synchronous = FULL")  # "done" must survive a power cut
        db.applications_rows, db.row_factory = db.row_factory, None
        db.outbox_store = None

    def check_function(self, *, is_async: bool, concurrency: int | None = None) -> None:
        if is_async:
            _refuse_async("define it without `async`")
        if concurrency not in (None, 1):
            raise UsageError("SQLite has one writer: leave out `concurrency`, or use PostgreSQL")

    def open(self) -> OutboxStore[Any]:
        name = self.identity().name
        with self._connect() as store, store.transaction():
            perform_on(store, claim_outbox(name, "a file of its own"))
        self.update_history(attempt_counts.prune())
        return self._outbox

    def pooling(self, size: int) -> AbstractAsyncContextManager[object]:
        return nullcontext()

    def read(self, operation: Operation[T]) -> T:
        with self._connect() as store:
            return perform_on(store, operation)

    def update_history(self, operation: Operation[T]) -> T:
        store = SqliteStore(
            self._path, name="service", schema=attempt_counts.SCHEMA, failure=InboxError
        )
        with closing(store), store.transaction():
            return perform_on(store, operation)

    @contextmanager
    def inbox(self) -> Iterator[Inbox]:
        with Inbox(self._path) as inbox:
            self._set_up(inbox._store.connection)  # noqa: SLF001
            inbox._trusts_entries = True  # noqa: SLF001
            yield inbox

    @contextmanager
    def handler_transaction(self, inbox: Inbox, message: Message) -> Iterator[sqlite3.Connection]:
        with self.shared_transaction(inbox, [message]) as shared, shared.call() as db:
            yield db

    @contextmanager
    def shared_transaction(
        self, inbox: Inbox, messages: list[Message]
    ) -> Iterator[SharedTransaction]:
        work, now = TransactionWork(inbox, messages), clock.source.monotonic()
        if now - self._busy_until > _PAUSE:
            self._busy_since = now
        elif now - self._busy_since > _LONGEST_RUN:
            clock.source.sleep(_PAUSE)
            self._busy_since = now
        try:
            with (
                self.waking_relay(),
                self._only_writer(),
                inbox._transaction(work, messages) as db,  # noqa: SLF001
                guarding(db) as guard,
                cancelling(db) as cancel,
                self.cancellable(cancel, *messages),
            ):
                yield (shared := SqliteSharedTransaction(self, db, guard))
                work.keep_first(shared.count)
        finally:
            self._busy_until = clock.source.monotonic()

    @contextmanager
    def transaction(self, *, alone: bool = False) -> Iterator[sqlite3.Connection]:
        with (
            self.waking_relay(),
            self._only_writer(),
            self._writers.first(),
            self._connect() as store,
        ):
            self._set_up(db := store.connection)
            if not alone:
                with store.transaction(), guarding(db):
                    yield db
                return
            store.run("BEGIN IMMEDIATE")  # `on_start` may use `executescript`, which commits
            with db, guarding(db, may_commit=True), self.enclosing(db):
                yield db

    @contextmanager
    def savepoint(self, borrowed: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
        borrowed.execute("SAVEPOINT ciphermq_joined")
        try:
            yield borrowed
        except BaseException:
            with suppress(sqlite3.Error):  # the error may have ended the whole transaction
                borrowed.execute("ROLLBACK TO ciphermq_joined")
                borrowed.execute("RELEASE ciphermq_joined")
            raise
        borrowed.execute("RELEASE ciphermq_joined")

    def savepoint_async(self, borrowed: sqlite3.Connection) -> NoReturn:
        self.transaction_async()

    @contextmanager
    def _only_writer(self) -> Iterator[None]:
        if (former := _writing.get()) == self._path:
            raise UsageError("this transaction would wait for the one around it: use that `db`")
        _writing.set(self._path)
        try:
            yield
        finally:
            _writing.set(former)

    def add(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        if not isinstance(db, sqlite3.Connection):
            raise UsageError(
                f"`db` must be a sqlite3 connection to {self._path}, not this {type(db).__name__}: "
                "give the handler's `db`, or that of `with service.transaction() as db:`"
            )
        with _rows_as_tuples(db):
            added = self._outbox.add(self._store_on(db), message, options)
        self._sends += 1
        return added

    def _store_on(self, db: Any) -> SqliteStore:
        if not begin_as_a_write_would(db):
            raise UsageError(
                "`db` is in autocommit mode and has no open transaction, so the message and your "
                "own changes would not be committed together: execute BEGIN first"
            )
        store: SqliteStore | None = getattr(db, "outbox_store", None)
        if store is None:
            store = SqliteStore(
                db, name="outbox", schema=SCHEMA, failure=StoreError, claim=self._check, joins=True
            )
            # Only a service's own connection is known to have tables that no rollback removes.
            if hasattr(db, "outbox_store"):
                db.outbox_store = store
        self._check(store.path)
        return store

    def _check(self, path: Path | None) -> None:
        file = self._outbox.file()
        if path is None or (path != file and path.resolve() != file):
            raise UsageError(
                f"`db` is a connection to {path or 'a database in memory'}, and the service sends "
                f"only what is in {file}"
            )

    def _wake_relay(self, borrowed: None) -> None:
        self._outbox.wake_relay()

    def handler_transaction_async(self, inbox: Inbox, message: Message) -> NoReturn:
        _refuse_async("define the handler without `async`")

    def shared_transaction_async(self, inbox: Inbox, messages: list[Message]) -> NoReturn:
        self.handler_transaction_async(inbox, messages[0])

    def transaction_async(self, *, alone: bool = False) -> NoReturn:
        _refuse_async("write `with`, in a plain function")

    async def add_async(
        self, db: object, message: OutgoingMessage, options: SendOptions
    ) -> NoReturn:
        _refuse_async("call `send`")


class SqliteSharedTransaction(SharedTransaction):
    def __init__(self, database: SqliteDatabase, db: Any, guard: SqliteGuard) -> None:
        super().__init__()
        self._database = database
        self._db = db
        self._guard = guard

    @contextmanager
    def call(self) -> Iterator[sqlite3.Connection]:
        db, guard = self._db, self._guard
        db.row_factory = db.applications_rows
        with self._database.enclosing(db):
            yield db
        self.count += 1
        self.may_go_on = not (guard.refusal or guard.savepoints or guard.defers_keys)

    def call_async(self) -> NoReturn:
        _refuse_async("define the handler without `async`")


def _refuse_async(remedy: str) -> NoReturn:
    raise UsageError(f"SQLite has no asynchronous connections: {remedy}, or use PostgreSQL")


@contextmanager
def _rows_as_tuples(db: sqlite3.Connection) -> Iterator[None]:
    """Begin the block without a row factory, and restore the former one afterwards."""
    former, db.row_factory = db.row_factory, None
    try:
        yield
    finally:
        db.row_factory = former
