"""Waits for a condition that another task, thread or process makes true."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Final

_TIMEOUT: Final = 200.0
"""Enough for a busy machine, and less than pytest's timeout, whose report names no condition."""
_FIRST_PAUSE: Final = 0.002
_LONGEST_PAUSE: Final = 0.02
"""The pauses grow, because most waits are short and some conditions query a database."""


def until(
    condition: Callable[[], object], what: str = "the condition", *, seconds: float = _TIMEOUT
) -> None:
    """Block until `condition` returns a true value. Fail the test after `seconds`."""
    for pause in _pauses(condition, what, seconds, time.monotonic):
        time.sleep(pause)


async def until_async(
    condition: Callable[[], object], what: str = "the condition", *, seconds: float = _TIMEOUT
) -> None:
    """Wait as `until` does, by the clock of the event loop, which may be virtual."""
    for pause in _pauses(condition, what, seconds, asyncio.get_running_loop().time):
        await asyncio.sleep(pause)


def _pauses(
    condition: Callable[[], object], what: str, seconds: float, now: Callable[[], float]
) -> Iterator[float]:
    deadline = now() + seconds
    pause = _FIRST_PAUSE
    while not condition():
        assert now() < deadline, f"waited {seconds:g} s: {what}"
        yield pause
        pause = min(pause * 1.05, _LONGEST_PAUSE)
