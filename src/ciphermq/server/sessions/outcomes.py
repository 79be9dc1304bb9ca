"""Handles the outcomes of the engine's futures, and turns errors into refusals for clients."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.errors import CatalogError, InternalError, JournalFailed, Refused, Unavailable

CATALOG_UNAVAILABLE: Final = "the broker can't use its catalog for this; its log has the reason"
"""What a client is told when the catalog fails. The 1.x protocol has no error codes, so
`ciphermq receiver` recognises an outage by this text, which all releases send.
"""

_log = get_logger("server")
_catalog_failures = OutageLog(_log, None)
"""Clients repeat a request for as long as the catalog fails. The catalog itself logs the end."""


def when_done[T](outcome: Awaitable[T], then: Callable[[asyncio.Future[T]], None]) -> None:
    """Call `then` with the future once it is done; immediately if it is done already.

    The immediate call matters, because a refusal must take effect before the next frame is handled.
    """
    future = outcome if isinstance(outcome, asyncio.Future) else asyncio.ensure_future(outcome)
    if future.done():
        then(future)
    else:
        future.add_done_callback(then)


def to_refusal(error: BaseException, client: str) -> Refused:
    """Return the error to send to the client. Details of a broker's fault only go to the log."""
    if isinstance(error, Refused):
        return error
    if isinstance(error, JournalFailed):
        return Unavailable(f"the broker's journal has failed: {error}")
    if isinstance(error, CatalogError):
        # The error's text may contain the database's address and user name, which clients must not
        # learn. So log the text, and send the client a general message.
        _catalog_failures.error("a request failed", client=client, reason=str(error))
        return Unavailable(CATALOG_UNAVAILABLE)
    _log.error("a request failed", client=client, exc_info=error)
    return InternalError("the broker failed unexpectedly; its log has the reason")


def ignore_outcome(future: asyncio.Future[Any]) -> None:
    """Discard a future's outcome. Use this with `when_done` if the error is reported elsewhere."""
    failure(future)


def failure(future: asyncio.Future[Any]) -> BaseException | None:
    """Return the error of a future that is done, or None."""
    return Unavailable("the broker is stopping") if future.cancelled() else future.exception()
