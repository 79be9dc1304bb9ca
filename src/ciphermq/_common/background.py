"""Restarts background work that an unexpected error has ended.

Nobody awaits background work. Without this module, a program would silently go on without it.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common.doubling import doubled
from ciphermq._common.telemetry import OutageLog, get_logger

_FAILED: Final = "a background task failed, and is restarted"

_FIRST_PAUSE: Final = 0.1
_LONGEST_PAUSE: Final = 60.0
"""The longest pause before a restart, in seconds. The pause doubles after each failure."""

_log = get_logger("tasks")

_periodic_failures: dict[str, OutageLog] = {}
"""The log of each periodic job that has ever failed, by the job's name."""


async def restarting[*Arguments](
    work: Callable[[*Arguments], Awaitable[object]], *args: *Arguments
) -> None:
    """Run `work` until it returns or is cancelled. If it raises, log the error and run it again."""
    failures = OutageLog(_log, None)
    for restarts in itertools.count():
        try:
            await work(*args)
        except Exception as error:
            # If the task is being cancelled, its clean-up may have raised this error in place of
            # `CancelledError`. The work must then end, not restart.
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            failures.error(_FAILED, task=_name(work), exc_info=error)
        else:
            return
        await asyncio.sleep(doubled(_FIRST_PAUSE, restarts, _LONGEST_PAUSE))


@contextmanager
def surviving(work: object) -> Iterator[None]:
    """Log and suppress an exception in the block, so that a periodic job can run again later.

    `work` is the job's function, whose name goes into the log.
    """
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the job must survive any error
        failures = _periodic_failures.setdefault(_name(work), OutageLog(_log, None))
        failures.error(_FAILED, task=_name(work), exc_info=error)
    else:
        if _name(work) in _periodic_failures:
            _periodic_failures[_name(work)].end()


def _name(work: object) -> str:
    return getattr(work, "__qualname__", type(work).__name__)
