"""How the drill waits, and how a round fails."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from drill.clocks import TICK

TIMEOUT: Final = 180.0
"""Real seconds for any one step."""


class DrillFailed(Exception):
    """The shop has broken a promise, or has not recovered."""


async def until(condition: Callable[[], Awaitable[object]], what: str) -> None:
    """Wait until `condition` gives something true."""
    deadline = time.monotonic() + TIMEOUT
    while not await condition():
        if time.monotonic() > deadline:
            raise DrillFailed(f"waited {TIMEOUT:g} s for {what}")
        await asyncio.sleep(7 * TICK)
