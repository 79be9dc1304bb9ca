"""Lets a caller stop waiting for work without cancelling that work."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `work`. Cancelling that future doesn't cancel `work`.

    Use this instead of `asyncio.shield`. If one waiter is cancelled and the work fails later, that
    function logs an error with a traceback, even if another waiter or a callback handles the
    failure. A mere timeout before an outage would then look like a crash. With this function,
    asyncio logs only a failure that nobody has retrieved.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if inner.cancelled():
            outer.cancel()
            return
        # Retrieve the error even if the waiter was just cancelled, so that asyncio doesn't log it.
        error = inner.exception()
        if outer.cancelled():
            return
        if error is None:
            outer.set_result(inner.result())
        else:
            outer.set_exception(error)

    inner.add_done_callback(pass_on)
    # Work may outlast many waiters, and must not keep a callback for each of them.
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer
