"""A thread that checks on the handlers, since a handler may block the event loop and all its
timers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common.background import surviving
from ciphermq._common.process import threads

_INTERVAL: Final = 0.25
"""The fewest seconds between two checks."""


@contextmanager
def watching(check: Callable[[], float]) -> Iterator[None]:
    """Call `check` repeatedly in another thread during the block. `check` returns the seconds to
    wait until its next call.
    """
    ended = threading.Event()

    def watch() -> None:
        delay = 0.0
        while not ended.wait(min(max(delay, _INTERVAL), threading.TIMEOUT_MAX)):
            with surviving(check):
                delay = check()

    thread = threads.Thread(target=watch, name="ciphermq watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
