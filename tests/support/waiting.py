"""How long tests wait, and waits for a condition that another task, thread or process makes true.

A wait that must succeed gets `TIMEOUT`, so that a busy machine can't fail it. A short timeout is
only for a call that must fail, or for a test on virtual time. The variable ``TIMEOUT_FACTOR``
multiplies `TIMEOUT`, each `scaled` time and pytest's own limits: raise it for a slow machine, or
lower it to see a hanging test fail sooner.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from typing import Final

_FACTOR: Final = float(os.environ.get("TIMEOUT_FACTOR", "1"))

TIMEOUT: Final = 200.0 * _FACTOR
"""Enough for a busy machine, and less than pytest's timeout, whose report names no condition."""
_FIRST_PAUSE: Final = 0.002
_LONGEST_PAUSE: Final = 0.02
"""The pauses grow, because most waits are short and some conditions query a database."""


def scaled(seconds: float) -> float:
    """Return a deadline for a wait that can't have `TIMEOUT`, as when its length is under test."""
    return seconds * _FACTOR


def until(
    condition: Callable[[], object], what: str = "the condition", *, seconds: float = TIMEOUT
) -> None:
    """Block until `condition` returns a true value. Fail the test after `seconds`."""
    for pause in _pauses(condition, what, seconds, time.monotonic):
        time.sleep(pause)


async def until_async(
    condition: Callable[[], object], what: str = "the condition", *, seconds: float = TIMEOUT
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
