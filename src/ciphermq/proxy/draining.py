"""Closes a worker's sessions gracefully when the proxy stops or is replaced."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ciphermq.proxy import messages
from ciphermq.proxy.session.session import ProxySession


async def drain_sessions(
    sessions: Callable[[], Iterable[ProxySession]], emptied: asyncio.Event, drain: messages.Drain
) -> int:
    """Close all sessions with the timing in `drain`. Return how many had to be cut off.

    `sessions` returns the current sessions, and `emptied` is set while there are none.
    """
    if await _within(emptied, drain.grace):
        return 0
    text = f"CONNECTION_FORCED - {drain.reason}"
    for batch, pause in _spread(list(sessions()), drain.spread):
        for session in batch:
            # Send Close 320, after which clients reconnect. If the proxy simply closed the socket,
            # many clients would report an error.
            session.drain(text)
        if await _within(emptied, pause):
            return 0
    if await _within(emptied, drain.close_seconds):
        return 0
    left = list(sessions())
    for session in left:
        session.cut_off("drain")
    return len(left)


PROXY_DRAIN_STEP: Final = 0.1
"""Seconds between two groups of sessions that get Close, when closing is spread over time."""


def _spread(
    sessions: Sequence[ProxySession], seconds: float
) -> Iterable[tuple[Sequence[ProxySession], float]]:
    """Split the sessions into batches spread over `seconds`. Yield each with the pause after it."""
    steps = max(1, round(seconds / PROXY_DRAIN_STEP))
    size = -(-len(sessions) // steps) or 1
    for at in range(0, len(sessions), size):
        yield sessions[at : at + size], seconds / steps


async def _within(emptied: asyncio.Event, seconds: float) -> bool:
    """Wait up to `seconds` for all sessions to end, and return whether they did."""
    if emptied.is_set() or seconds <= 0:
        return emptied.is_set()
    try:
        async with asyncio.timeout(seconds):
            await emptied.wait()
    except TimeoutError:
        return False
    return True
