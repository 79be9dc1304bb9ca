"""Settles messages by the outcome of their handlers, for the async and the blocking receiver.

A handler raises `Requeue` when it can't work now, whatever the message, for example because a
database is down. The message is then requeued without counting a delivery attempt, and all handlers
pause, longer each time until one succeeds. This also happens when SQLite reports a full disk or a
locked file, and when an Inbox's PostgreSQL is unavailable: otherwise each message would use up its
delivery attempts on that.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Final

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.receiving.inbox_base import InboxBase
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.remote import RemoteInbox
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.errors import AlreadyDone, ReceiverFault, Requeue, UsageError

REQUEUE_PAUSE_INITIAL: Final = 1.0  # limit
"""How long a receiver pauses after a handler raised `Requeue`. Each further one doubles it."""

REQUEUE_PAUSE_MAX: Final = 30.0  # limit
"""The longest such pause, so that work goes on soon after a database is back."""


_log = get_logger("client")

_LOOK: Final = 0.1
"""Seconds between checks during a pause whether the receiver has been stopped."""

_NOT_RUN: Final = (CoroutineType, GeneratorType, AsyncGeneratorType)

_DATABASE_FAILED: Final = {5, 8, 10, 13, 14}
"""SQLite's primary codes for faults of the disk or another process, not of a statement: BUSY,
READONLY, IOERR, FULL, CANTOPEN."""


def check_handler(handler: Callable[..., object], *, awaited: bool) -> None:
    """Raise `UsageError` for a function whose body a call does not run: its messages would count as
    done. `awaited`: its result is awaited."""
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


class Handling:
    """One `run` of a receiver. Its workers pause together."""

    def __init__(self, source: Subscription, inbox: InboxBase | None = None) -> None:
        """`source`: what the messages come from, through the `inbox`."""
        self._inbox = inbox
        self._source = source
        self._backoff = Backoff(REQUEUE_PAUSE_INITIAL, REQUEUE_PAUSE_MAX)
        self._until = 0.0

    def succeeded(self, message: Message, result: object) -> None:
        """The handler has returned `result`. Raises `UsageError` when that is work which has not
        run: a lambda, say, called a coroutine function."""
        if isinstance(result, _NOT_RUN):
            if isinstance(result, CoroutineType):
                result.close()  # avoids a warning as well
            raise UsageError(
                f"the handler returned a {type(result).__name__}, whose body has not run: the "
                "message stays in the queue"
            )
        message.ack()
        self._backoff.reset()

    def failed(self, message: Message, error: BaseException) -> None:
        """The handler has raised `error`, which is raised again if no message can be handled any
        more."""
        if isinstance(error, AlreadyDone):
            message.ack()
        elif isinstance(error, Requeue) or _database_failed(error) or self._is_outage(error):
            message.release()
            self._pause(error)
        elif isinstance(error, ReceiverFault):
            raise error  # the Inbox failed, not the message
        else:
            _log.warning("a handler failed", message=message.id, exc_info=error)
            message.nack()

    def _is_outage(self, error: BaseException) -> bool:
        return isinstance(self._inbox, RemoteInbox) and self._inbox.is_outage(error)

    def _pause(self, error: BaseException) -> None:
        now = clock.source.monotonic()
        if now < self._until:
            return  # this handler was already at work when the pause began
        pause = self._backoff.next()
        self._until = now + pause
        _log.warning("handlers can't work now", reason=str(error), pause=round(pause, 1))

    @property
    def paused(self) -> bool:
        """Whether no handler may be called now."""
        return clock.source.monotonic() < self._until

    async def resumed(self) -> bool:
        """Wait until the pause is over; False when the receiver is stopped before. Runs in the
        connection's event loop."""
        while self.paused and not self._source.stopping:
            # Prefetched messages are still wanted, however long this takes.
            self._source.renew_in_time()
            await asyncio.sleep(min(_LOOK, max(0.0, self._until - clock.source.monotonic())))
        return not self.paused
