"""A timeout that is shared by all large payloads that one sender uploads at the same time.

The payloads share a connection, so one payload's chunk may be confirmed only after the chunks of
the others. Any confirmation shows that the broker is responding, so it restarts the timeout for all
payloads.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager


class SharedTimeout:
    """Raises `TimeoutError` in all waiting blocks once the broker has been silent for `seconds`."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._waits: dict[asyncio.Timeout, Callable[[], bool]] = {}

    @asynccontextmanager
    async def wait(self, unanswered: Callable[[], bool]) -> AsyncIterator[Callable[[], None]]:
        """Apply the timeout to the block, but only while `unanswered` returns True.

        The timeout restarts, and `unanswered` is checked, on entry, at each call of `answered`, and
        whenever the block calls the function that is yielded to it.
        """

        def renew() -> None:
            self._renew(timeout, unanswered)

        async with asyncio.timeout(None) as timeout:
            self._waits[timeout] = unanswered
            renew()
            try:
                yield renew
            finally:
                del self._waits[timeout]

    def answered(self) -> None:
        """Restart all timeouts, because the broker has confirmed something."""
        for timeout, unanswered in self._waits.items():
            self._renew(timeout, unanswered)

    def _renew(self, timeout: asyncio.Timeout, unanswered: Callable[[], bool]) -> None:
        if not timeout.expired():
            now = asyncio.get_running_loop().time()
            timeout.reschedule(now + self.seconds if unanswered() else None)
