"""Which handlers `run` accepts, and what their results and errors mean.

A handler raises `Requeue` when it can't work now, whatever the message, for example because a
database is down. The message is then requeued without counting a delivery attempt, and all handlers
pause, longer each time until one succeeds. The same happens when SQLite reports a full disk or a
locked file, and when an Inbox's PostgreSQL is unavailable. Otherwise an outage would use up every
message's delivery attempts.
"""

from __future__ import annotations

import enum
import inspect
from annotationlib import Format
from collections.abc import Callable, Hashable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final, SupportsIndex

from ciphermq._common import arguments
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.remote_inbox import RemoteInbox
from ciphermq.errors import AlreadyDone, InboxError, ReceiverFault, Requeue, UsageError
from ciphermq.protocol import ids

REQUEUE_PAUSE_INITIAL: Final = 1.0  # limit
"""How long a receiver pauses after a handler has raised `Requeue`. Each further `Requeue` doubles
the pause.
"""

REQUEUE_PAUSE_MAX: Final = 30.0  # limit
"""The longest pause after a `Requeue`, so that work resumes soon after a database is back."""

STOPPING: Final = "the service stops before the call has begun"
"""The text of a `Requeue` that is no outage, and so is not logged."""

KeyFunction = Callable[[Message], Hashable]

_NOT_RUN: Final = (CoroutineType, GeneratorType, AsyncGeneratorType)

_DATABASE_FAILED: Final = {5, 8, 10, 13, 14}
"""SQLite's primary codes for faults of the disk or another process, not of a statement: BUSY,
READONLY, IOERR, FULL, CANTOPEN."""


def _check_takes_message(argument: str, given: object) -> None:
    if not callable(given):
        raise UsageError(
            f"{argument} must be a function that takes a message, not a {type(given).__name__}"
        )
    try:
        # Check the decorator's own signature, not the wrapped function's. A decorator may supply
        # that function's further arguments itself. An annotation may name what is imported only for
        # type checkers.
        own = inspect.signature(given, follow_wrapped=False, annotation_format=Format.FORWARDREF)
        own.bind(None)
    except TypeError as error:
        raise UsageError(f"{argument} can't be called with a message alone: {error}") from None
    except ValueError:
        pass  # some built-in functions have no signature


def check_key(key: KeyFunction) -> None:
    """Raise `UsageError` for a `key` of `run` that would fail for every message."""
    _check_takes_message("key", key)
    if _is_async(key):
        raise UsageError("key must be a plain function, not an `async def`: it is not awaited")


def check_handler(handler: Callable[..., object], *, awaited: bool) -> None:
    """Raise `UsageError` for a handler whose body would not run when it is called, since its
    messages would count as done. `awaited` says whether the handler's result will be awaited.
    """
    _check_takes_message("handler", handler)
    for function in (handler, getattr(handler, "__call__", None)):  # noqa: B004 - that of its class
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError("a handler can't `yield`: its body would never run")
        if inspect.iscoroutinefunction(function) and not awaited:
            raise UsageError(
                "a handler of `ciphermq.sync` must be a plain function: use `ciphermq.connect` "
                "for coroutine functions"
            )


def _database_failed(error: BaseException) -> bool:
    # Every sqlite3 error has this attribute, so the module need not be imported.
    code = getattr(error, "sqlite_errorcode", None)
    return isinstance(code, int) and code & 0xFF in _DATABASE_FAILED


MAX_CONCURRENCY: Final = 1_000_000  # limit
"""The highest `concurrency` of `run`, which starts that many tasks or threads at the beginning."""


def _is_async(handler: Callable[..., object]) -> bool:
    """Return whether `handler` is defined with `async def`."""
    return any(map(inspect.iscoroutinefunction, (handler, type(handler).__call__)))


def check_run(
    handler: Callable[..., object], concurrency: object, timeout: object, *, awaited: bool
) -> float | None:
    """Check the arguments of `run`, and return its handler timeout in seconds."""
    if not isinstance(concurrency, SupportsIndex) or not 0 < int(concurrency) <= MAX_CONCURRENCY:
        raise arguments.wrong(
            "concurrency", f"a whole number from 1 to {MAX_CONCURRENCY:,}", concurrency
        )
    check_handler(handler, awaited=awaited)
    if timeout is None:
        return None
    seconds = arguments.seconds("handler_timeout", timeout)
    if isinstance(timeout, bool) or seconds <= 0:
        raise UsageError(f"handler_timeout must be a number of seconds above 0, not {timeout!r}")
    if awaited and not _is_async(handler):
        raise UsageError(
            "handler_timeout needs an `async def` handler, since a plain function blocks the "
            "event loop: use `ciphermq.sync` for a plain function"
        )
    return seconds


def check_result(result: object, function: str = "handler") -> None:
    """Raise `UsageError` if `result` is a coroutine or a generator, whose body has not run. That
    happens when a lambda calls a coroutine function, for example.
    """
    if isinstance(result, _NOT_RUN):
        if isinstance(result, CoroutineType):
            result.close()  # avoids Python's "never awaited" warning
        raise UsageError(
            f"the {function} returned a {type(result).__name__}, whose body has not run: the "
            "message stays in the queue"
        )


class HandlerFailure(enum.IntEnum):
    """What a handler's error means. An exception group gets the highest value among its errors."""

    ALREADY_DONE = enum.auto()
    OUTAGE = enum.auto()
    """No message can be handled now."""
    RECEIVER = enum.auto()
    """The receiver can't go on, for example because its Inbox has failed."""
    CONFLICT = enum.auto()
    """The database asks for the transaction to be repeated."""
    MESSAGE = enum.auto()


def failure_of(error: BaseException, *, database_is_up: bool = False) -> HandlerFailure:
    """Classify a handler's error. `database_is_up` means that the Inbox's database server has just
    been checked, and has no outage.
    """
    if isinstance(error, BaseExceptionGroup):
        return max(failure_of(each, database_is_up=database_is_up) for each in error.exceptions)
    if isinstance(error, AlreadyDone):
        return HandlerFailure.ALREADY_DONE
    if isinstance(error, Requeue) or _database_failed(error):
        return HandlerFailure.OUTAGE
    if database_is_up and isinstance(error, InboxError) and error.temporary:
        return HandlerFailure.MESSAGE  # for example, a slow call has lost its connection
    return HandlerFailure.RECEIVER if isinstance(error, ReceiverFault) else HandlerFailure.MESSAGE


def is_conflict(error: BaseException) -> bool:
    """Return whether `error` comes from a deadlock or a serialisation failure in PostgreSQL."""
    from ciphermq.database import failures  # imported late: only PostgreSQL's users need it

    return any(failures.sqlstate(each) in failures.CONFLICTS for each in failures.causes(error))


def ask_database(inbox: RemoteInbox, error: BaseException, message: Message) -> HandlerFailure:
    """Classify a handler's error, asking the Inbox's database whether it has an outage. This
    blocks.
    """
    if is_conflict(error):
        return HandlerFailure.CONFLICT
    if inbox.is_outage(error, message.id):
        return HandlerFailure.OUTAGE
    return failure_of(error, database_is_up=True)


def names_of(message: Message) -> dict[str, Any]:
    """Return the log fields that identify a message.

    A message from an Outbox travels inside another batch, with its own id encrypted. So the broker
    and its dead letters know that message by a different id, `broker_id`.
    """
    broker_id = message.id
    if (carrier := message.origin.carrier) is not None:
        broker_id = ids.message_id(carrier.batch_id, carrier.start + message.index)
    return {"message": message.id, "broker_id": broker_id}
