"""Which errors a service outlasts, and how it waits for their end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.connection.reconnect import is_unreachable
from ciphermq.client.database import failures
from ciphermq.errors import (
    CipherMQError,
    ClockWrong,
    ConnectFailed,
    ConnectionLost,
    NotFound,
    RevocationListStale,
    TokenAway,
    Unavailable,
    WaitTimeout,
)
from ciphermq.service.database import is_unavailable

T = TypeVar("T")

_TEMPORARY = (
    ClockWrong,
    ConnectFailed,  # also an unknown host: a container has no name before it runs
    ConnectionLost,
    NotFound,  # another service may be about to create the group or the exchange
    RevocationListStale,
    TokenAway,
    Unavailable,
    WaitTimeout,
)

_log = get_logger("client")


def is_temporary(error: Exception) -> bool:
    """Whether an error can end without a change to the service."""
    if not isinstance(error, CipherMQError):
        return failures.is_database_failure(error)
    return isinstance(error, _TEMPORARY) or is_unreachable(error) or is_unavailable(error)


async def retrying(
    what: str, step: Callable[[], Awaitable[T]], *, also: tuple[type[Exception], ...] = ()
) -> T:
    """Repeat `step` after each temporary error, and after those in `also`."""
    backoff, logged = Backoff(), ""
    while True:
        try:
            return await step()
        except Exception as error:
            # The clean-up after a cancellation may have raised this error in its place.
            cancelled = (task := asyncio.current_task()) is not None and task.cancelling()
            if cancelled or not (is_temporary(error) or isinstance(error, also)):
                raise
            if (reason := failures.reason(error)) != logged:
                _log.warning(f"the service waits for {what}", reason=(logged := reason))
        await asyncio.sleep(backoff.next())
