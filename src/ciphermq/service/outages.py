"""Decides which errors are temporary, and retries a step of the service while they last.

The rule is the same for the database and the broker, both at start-up and later. A service keeps
retrying, and gives up only on an error that is known to need an operator and that also occurs on a
new connection.

An unknown refusal of a login counts as temporary. With several servers, a service gives up if all
refuse its TLS handshake, or if none accepts and one reports its certificate as revoked. Over
ZeroMQ, a server that speaks another protocol looks like a timeout.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from ciphermq._common import clock
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.connection.reconnect import is_outage
from ciphermq.database import failures
from ciphermq.errors import (
    CipherMQError,
    ClockWrong,
    ConnectFailed,
    ConnectionLost,
    InternalError,
    NoSpace,
    NotFound,
    Refused,
    RemoteProtocolError,
    ResourceLimit,
    RevocationListStale,
    TlsFailed,
    TokenAway,
    Unavailable,
    WaitTimeout,
)
from ciphermq.service.database import is_unavailable

_TEMPORARY = (
    ClockWrong,
    ConnectFailed,  # includes an unknown host: a container has no DNS name before it runs
    ConnectionLost,
    InternalError,
    NoSpace,
    NotFound,  # another service may be about to create the group or the exchange
    RevocationListStale,
    TokenAway,
    Unavailable,
    WaitTimeout,
)

BROKER_LOGIN: Final = (RemoteProtocolError, ResourceLimit)
"""Errors that count as temporary only while logging in to the broker. There, `ResourceLimit` means
too many connections.
"""

_CONFIRMATION: Final = 300.0
"""Some errors look permanent, but may be the fault of one connection, so they are retried once. If
another such error follows within this many seconds, it counts as permanent.
"""

_log = get_logger("client")


def is_temporary(error: Exception) -> bool:
    """Return whether an error may end without anybody changing the service's code or settings."""
    if not isinstance(error, CipherMQError):
        return failures.is_database_failure(error)
    if type(error) is Refused:  # an error code that this version doesn't know
        return True
    return isinstance(error, _TEMPORARY) or is_outage(error) or is_unavailable(error)


async def retrying[T](
    what: str,
    step: Callable[[], Awaitable[T]],
    *,
    also: tuple[type[Exception], ...] = (),
    confirms: bool = True,
) -> T:
    """Call `step` until it succeeds, retrying after temporary errors and those listed in `also`.

    A TLS error, or an error in CipherMQ's own SQL, may look permanent but be the fault of just one
    connection, which has since been closed. If `confirms` is true, `step` is retried once after
    such an error, to confirm that the error is permanent.
    """
    backoff = Backoff()
    outage = OutageLog(_log, f"the service no longer waits for {what}")
    confirms_until = -math.inf
    while True:
        try:
            result = await step()
        except Exception as error:
            # Clean-up code may have replaced a `CancelledError` with this error. A cancelled task
            # must not retry.
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            if not (is_temporary(error) or isinstance(error, also)):
                now = clock.source.monotonic()
                if not (confirms and _may_be_of_connection(error)) or now < confirms_until:
                    raise
                confirms_until = now + _CONFIRMATION
            outage.warning(f"the service waits for {what}", reason=failures.reason(error))
        else:
            outage.end()
            return result
        await asyncio.sleep(backoff.next())


def _may_be_of_connection(error: Exception) -> bool:
    if isinstance(error, TlsFailed):
        return True
    return isinstance(error, CipherMQError) and any(map(failures.sqlstate, failures.causes(error)))
