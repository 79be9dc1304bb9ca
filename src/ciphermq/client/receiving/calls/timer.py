"""The one timer of a scheduler, which runs its checks in the client's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ciphermq._common.background import surviving
from ciphermq.client.receiving.receive_loop import RETRY_INTERVAL

_PAUSE_AFTER_BUG: Final = 1.0


class CheckTimer:
    """Repeats a check, which returns the seconds until it is next due."""

    def __init__(self, loop: asyncio.AbstractEventLoop, check: Callable[[], float]) -> None:
        self._loop = loop
        self._check = check
        self._handle: asyncio.Handle | None = None

    @property
    def is_running(self) -> bool:
        """Whether the timer has been started, and has not been closed."""
        return self._handle is not None

    # --- in any thread --------------------------------------------------------------------------

    def call_soon(self, function: Callable[[], None]) -> None:
        """Call `function` in the client's event loop."""
        with suppress(RuntimeError):  # a hung thread has outlived its client
            self._loop.call_soon_threadsafe(function)

    def check_soon(self) -> None:
        """Run the check without waiting until it is due."""
        self.call_soon(self.check_now)

    # --- in the client's event loop -------------------------------------------------------------

    def start(self) -> None:
        """Schedule the first check."""
        self._handle = self._loop.call_soon(self.check_now)

    def close(self) -> None:
        """Run no more checks."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def check_now(self) -> None:
        """Run the check, and schedule the next one."""
        if self._handle is None:
            return
        self._handle.cancel()
        delay = _PAUSE_AFTER_BUG
        with surviving(self._check):
            delay = self._check()
        self._handle = self._loop.call_later(max(delay, RETRY_INTERVAL), self.check_now)
