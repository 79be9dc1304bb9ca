"""What a service needs of its database, whether that is SQLite or PostgreSQL."""

from __future__ import annotations

import errno
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    contextmanager,
)
from typing import Any, ClassVar, Final, TypeVar

from ciphermq._common.telemetry import get_logger
from ciphermq.client.database import failures
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.identity.identity import Identity
from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.store import OutboxStore
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.client.receiving.calls.handling import HandlerFailure, failure_of
from ciphermq.client.receiving.inbox_base import TransactionWork
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import InboxError, StoreError, UsageError
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.service import enclosing, outside_writes
from ciphermq.service.call_slots import CallSlots

T = TypeVar("T")

HAS_HOOKS: Final = "each call has an `on_commit` hook or an `after_commit` listener"
HAS_SQLITE_STATE: Final = "each call leaves a savepoint open, or sets `defer_foreign_keys`"

_log = get_logger("client")


class CannotShare(Exception):
    """A call has done something for which it needs a transaction of its own."""


class SharedTransaction(ABC):
    """A transaction for several messages. It completes the first `count` of them."""

    def __init__(self) -> None:
        self.count = 0
        """Calls that have returned."""
        self.ends_because = ""
        """For the log: what a call has left behind that would reach the next call, if anything."""

    @abstractmethod
    def call(self) -> AbstractContextManager[Any]:
        """The `db` of the next message's call."""

    @abstractmethod
    def call_async(self) -> AbstractAsyncContextManager[Any]:
        """The asynchronous `db` of the next message's call."""


class ServiceDatabase(ABC):
    """Making one opens nothing. Any thread may call it, and plain methods may block."""

    is_local: ClassVar[bool]
    """Whether only processes on this machine can share its Inbox."""

    def __init__(self, identity: Callable[[], Identity], receipts: Receipts) -> None:
        self.identity = identity
        self.receipts = receipts
        self.call_slots = CallSlots()
        self._sends = 0
        """Changes with each message that is added."""
        self._warned: set[str] = set()

    @contextmanager
    def waking_relay(self) -> Iterator[None]:
        """A block with a transaction, after which the relay is woken if a message was added. That
        may have been another transaction's, which does no harm."""
        before = self._sends
        yield
        if self._sends != before:
            self._wake_relay()

    @abstractmethod
    def _wake_relay(self) -> None:
        """Wake the active relay if it is in this process. This doesn't block."""

    def enclosing(self, borrowed: object) -> AbstractContextManager[None]:
        """The block of a handler, whose transaction `Service.transaction` joins."""
        outside_writes.watch_django()
        return enclosing.EnclosingTransaction(self, borrowed, self._warned)

    @abstractmethod
    def check_function(self, *, is_async: bool, concurrency: int | None = None) -> None:
        """Raise `UsageError` if such a function can't get a connection."""

    def slots(self, concurrency: int | None) -> int:
        """Return how many calls of a handler with this `concurrency` can run at a time."""
        return 1

    def check_login(self, refusal: Exception | None) -> None:  # noqa: B027 - SQLite has no login
        """Raise if a new login shows that waiting won't end an outage. `refusal`: why a call has
        got no connection."""

    def check_not_replaced(self) -> None:  # noqa: B027 - PostgreSQL has no file on this machine
        """Raise `InboxError` if the database's file was deleted, moved or replaced since `open`."""

    @abstractmethod
    def open(self) -> OutboxStore[Any]:
        """Make or check the tables, and return the Outbox for a relay."""

    @abstractmethod
    def pooling(self, size: int) -> AbstractAsyncContextManager[object]:
        """Keep connections for `size` concurrent calls, and close all at the block's end."""

    @abstractmethod
    def read(self, operation: Operation[T]) -> T:
        """Perform an operation on the Outbox's tables that changes nothing."""

    @abstractmethod
    def update_history(self, operation: Operation[T]) -> T:
        """Commit an operation of `attempt_counts`. Raises `InboxError`."""

    @abstractmethod
    def inbox(self) -> AbstractContextManager[Any]:
        """The Inbox for a receiver in this thread."""

    @abstractmethod
    def prune_inbox(self, remember: float) -> AsyncIterator[int]:
        """Delete older entries in short steps, and yield how many each step has deleted."""

    @abstractmethod
    def handler_transaction(self, inbox: Any, call: HandlerCall) -> AbstractContextManager[Any]:
        """Return a block that yields `db`, in a transaction that has the Inbox's entry for the
        call's message. The transaction has been committed if the block ends without an error."""

    @abstractmethod
    def handler_transaction_async(
        self, inbox: Any, call: HandlerCall
    ) -> AbstractAsyncContextManager[Any]:
        """Do what `handler_transaction` does, on an asynchronous connection."""

    @abstractmethod
    def shared_transaction(
        self, inbox: Any, call: HandlerCall
    ) -> AbstractContextManager[SharedTransaction]:
        """Return the block of one transaction for all of the call's `messages`."""

    @abstractmethod
    def shared_transaction_async(
        self, inbox: Any, call: HandlerCall
    ) -> AbstractAsyncContextManager[SharedTransaction]:
        """Do what `shared_transaction` does, on an asynchronous connection."""

    @abstractmethod
    def transaction(self, *, alone: bool = False) -> AbstractContextManager[Any]:
        """A connection inside a transaction. Those that are `alone` wait for each other, and are
        `enclosing`."""

    @abstractmethod
    def transaction_async(self, *, alone: bool = False) -> AbstractAsyncContextManager[Any]:
        """An asynchronous connection inside a transaction."""

    @abstractmethod
    def savepoint(self, borrowed: Any) -> AbstractContextManager[Any]:
        """A connection inside a savepoint of the transaction that `enclosing` was given."""

    @abstractmethod
    def savepoint_async(self, borrowed: Any) -> AbstractAsyncContextManager[Any]:
        """An asynchronous connection inside such a savepoint."""

    @abstractmethod
    def add(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """Store a message in the transaction of `db`, and return its id."""

    @abstractmethod
    async def add_async(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """Store a message in the transaction of an asynchronous `db`, and return its id."""


def claim_outbox(name: str, remedy: str) -> Operation[None]:
    """Record whose Outbox this is. It has one active relay, which sends only its own rows."""
    owners = [row[0] for row in (yield Sql("SELECT name FROM ciphermq_outbox_sender"))]
    if not owners:
        yield Sql(
            "INSERT INTO ciphermq_outbox_sender VALUES ($1::text) ON CONFLICT DO NOTHING", name
        )
    elif name not in owners:
        raise UsageError(
            f"the Outbox in this database belongs to {owners[0]!r}, and two services can't share "
            f"one: give {name!r} {remedy}"
        )


class cancellable:  # noqa: N801 - used like a function
    """A block during which the call's timeout uses `cancel` to end the running statement."""

    def __init__(self, call: HandlerCall, cancel: Callable[[], None]) -> None:
        self._call = call
        self._cancel = cancel

    def __enter__(self) -> None:
        self._call.cancel_statement = self._cancel

    def __exit__(self, *_: object) -> None:
        self._call.cancel_statement = None


@contextmanager
def staying_done(work: TransactionWork, message: Message) -> Iterator[None]:
    """Log and suppress an error of the block that follows the commit. Such an error must not fail
    the message, whose effect is already stored."""
    try:
        yield
    except Exception as error:
        if not work.has_committed:
            raise
        log_failed_hook(message, error)


def log_failed_hook(message: Message, error: Exception) -> None:
    """Log an error that has followed the commit of the message's transaction."""
    _log.error(
        "a message is done, but a hook that follows its commit has failed",
        message=message.id,
        exc_info=error,
    )


def is_unavailable(error: BaseException) -> bool:
    """Whether an error of the Inbox or the Outbox can end without a change to the service."""
    if not isinstance(error, InboxError | StoreError):
        return False
    causes = failures.causes(error)
    is_full = any(getattr(each, "errno", 0) in (errno.ENOSPC, errno.EDQUOT) for each in causes)
    return error.temporary or is_full or HandlerFailure.OUTAGE in map(failure_of, causes)
