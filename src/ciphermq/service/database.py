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
from ciphermq.service.claims.store import ClaimStore

T = TypeVar("T")

HAS_HOOKS: Final = "each call has an `on_commit` hook or an `after_commit` listener"
HAS_SQLITE_STATE: Final = "each call leaves a savepoint open, or sets `defer_foreign_keys`"

_log = get_logger("client")


class CannotShare(Exception):
    """A handler call has done something that it can't do in a transaction shared with other
    calls.
    """


class SharedTransaction(ABC):
    """One transaction for the calls of several messages. Its commit marks the first `count`
    messages as done.
    """

    def __init__(self) -> None:
        self.count = 0
        """How many calls have returned without an error."""
        self.ends_because = ""
        """Why no further call may join the transaction, or empty if one may. The text is for the
        log, and names state that a call has left behind.
        """

    @abstractmethod
    def call(self) -> AbstractContextManager[Any]:
        """Return a block that yields the `db` for the next message's call."""

    @abstractmethod
    def call_async(self) -> AbstractAsyncContextManager[Any]:
        """Do what `call` does, on an asynchronous connection."""


class ServiceDatabase(ABC):
    """A service's database. Creating this object opens nothing. Any thread may call its methods,
    and those that are not async may block.
    """

    is_local: ClassVar[bool]
    """Whether only processes on this machine can share the database's Inbox."""

    orm: object = None
    """The `OrmSource` that provides the connections, or None if the service has no ORM."""

    def __init__(self, identity: Callable[[], Identity], receipts: Receipts) -> None:
        self.identity = identity
        self.receipts = receipts
        self.call_slots = CallSlots()
        self._sends = 0
        """Counts the messages added to the Outbox, so that `waking_relay` can notice new ones."""
        self._warned: set[str] = set()

    @contextmanager
    def waking_relay(self) -> Iterator[None]:
        """Wrap a transaction, and wake the relay afterwards if a message was added meanwhile. If
        another transaction added the message, the extra wake-up does no harm.
        """
        before = self._sends
        yield
        if self._sends != before:
            self._wake_relay()

    @abstractmethod
    def _wake_relay(self) -> None:
        """Wake the active relay if it is in this process. This doesn't block."""

    def enclosing(self, borrowed: object) -> AbstractContextManager[None]:
        """Return a block in which `Service.transaction` joins the handler's transaction on
        `borrowed`.
        """
        outside_writes.watch_django()
        return enclosing.EnclosingTransaction(self, borrowed, self._warned)

    @abstractmethod
    def check_function(self, *, is_async: bool, concurrency: int | None = None) -> None:
        """Raise `UsageError` if the database can't provide connections for a handler or an
        `on_start` function of this kind.
        """

    def slots(self, concurrency: int | None) -> int:
        """Return how many calls of a handler with this `concurrency` can run at a time."""
        return 1

    def check_login(self, refusal: Exception | None) -> None:  # noqa: B027 - SQLite has no login
        """Try a new login, and raise if its error shows that waiting won't end the outage.
        `refusal` is the error with which a call failed to get a connection, if any.
        """

    def check_not_replaced(self) -> None:  # noqa: B027 - PostgreSQL has no file on this machine
        """Raise `InboxError` if the database's file was deleted, moved or replaced since `open`."""

    @abstractmethod
    def open(self) -> OutboxStore[Any]:
        """Create or check the tables, and return the Outbox for a relay."""

    @abstractmethod
    def pooling(self, size: int) -> AbstractAsyncContextManager[object]:
        """Return a block that keeps connections for `size` concurrent calls, and closes them at its
        end.
        """

    @abstractmethod
    def read(self, operation: Operation[T]) -> T:
        """Perform a read-only operation on the Outbox's tables."""

    @abstractmethod
    def update_history(self, operation: Operation[T]) -> T:
        """Perform an operation of `attempt_counts` in its own transaction. Raises `InboxError`."""

    @abstractmethod
    def inbox(self) -> AbstractContextManager[Any]:
        """Return a block that yields the Inbox for a receiver in this thread."""

    def inbox_for_threads(self) -> AbstractContextManager[Any]:
        """Return a block that yields the Inbox for a handler with `transaction=False`. Any thread
        may use that Inbox.
        """
        return self.inbox()

    @abstractmethod
    def claims(self) -> ClaimStore:
        """Return the claims of handlers with `transaction=False`. This opens nothing."""

    @abstractmethod
    def prune_inbox(self, remember: float) -> AsyncIterator[int]:
        """Delete Inbox entries older than `remember` seconds in short steps, and yield how many
        each step has deleted.
        """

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
        """Return a block that yields a connection inside a transaction.

        Transactions with `alone` run one at a time, and `Service.transaction` joins them as it
        joins a handler's transaction.
        """

    @abstractmethod
    def transaction_async(self, *, alone: bool = False) -> AbstractAsyncContextManager[Any]:
        """Do what `transaction` does, on an asynchronous connection."""

    @abstractmethod
    def savepoint(self, borrowed: Any) -> AbstractContextManager[Any]:
        """Return a block that yields a connection inside a savepoint. `borrowed` is the object that
        was passed to `enclosing`.
        """

    @abstractmethod
    def savepoint_async(self, borrowed: Any) -> AbstractAsyncContextManager[Any]:
        """Do what `savepoint` does, on an asynchronous connection."""

    @abstractmethod
    def add(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """Store a message in the transaction of `db`, and return its id."""

    @abstractmethod
    async def add_async(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """Store a message in the transaction of an asynchronous `db`, and return its id."""


def claim_outbox(name: str, remedy: str) -> Operation[None]:
    """Record that the Outbox belongs to the service `name`, or raise `UsageError` if it belongs to
    another. An Outbox has only one active relay, which sends only its own service's messages.
    """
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
    """A block during which the call's timeout uses `cancel` to end a statement or a task."""

    def __init__(self, call: HandlerCall, cancel: Callable[[], object]) -> None:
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
    """Return whether an error of the Inbox or the Outbox can end without a change to the
    service.
    """
    if not isinstance(error, InboxError | StoreError):
        return False
    causes = failures.causes(error)
    is_full = any(getattr(each, "errno", 0) in (errno.ENOSPC, errno.EDQUOT) for each in causes)
    return error.temporary or is_full or HandlerFailure.OUTAGE in map(failure_of, causes)
