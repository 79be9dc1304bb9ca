"""Retries a request while the broker answers `Unavailable`, as when its database is down."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from ciphermq.client.connection.backoff import Backoff
from ciphermq.errors import Unavailable

_LAST_ANSWER: Final = 1.0
"""The last attempt starts when the timeout ends. It gets this many extra seconds to finish."""


async def while_unavailable[T](attempt: Callable[[], Awaitable[T]], timeout: float) -> T:  # noqa: ASYNC109  (it raises the refusal, which a caller's timeout can't)
    """Return the result of `attempt`, which must be safe to repeat.

    The first attempt is limited only by its own timeouts, not by `timeout`.

    Raises:
        Unavailable: The broker's last refusal, after `timeout` seconds.
    """
    loop, backoff = asyncio.get_running_loop(), Backoff()
    deadline = loop.time() + timeout
    try:
        return await attempt()
    except Unavailable as error:
        refusal = error
    while (left := deadline - loop.time()) > 0:
        await asyncio.sleep(min(backoff.next(), left))
        try:
            async with asyncio.timeout_at(deadline + _LAST_ANSWER):
                return await attempt()
        except Unavailable as error:
            refusal = error
        except TimeoutError:
            break
    raise refusal
