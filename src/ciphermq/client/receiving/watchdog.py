"""A thread that checks on the handlers, since one may block the event loop and all its timers."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

_INTERVAL: Final = 0.25
"""Seconds between two checks."""


@contextmanager
def watching(check: Callable[[], None]) -> Iterator[None]:
    """Call `check` regularly in another thread, during the block."""
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(_INTERVAL):
            check()

    thread = threading.Thread(target=watch, name="ciphermq watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
