"""Keeps CipherMQ on the real clock while a test sets its own with freezegun or time-machine.

OpenSSL checks certificates by the real clock, and no timeout would end on a frozen one.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, cast

from ciphermq._common import clock

_MONOTONIC: Final = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock behind `time.monotonic`, on macOS and elsewhere."""


def monotonic() -> float:
    """The real `time.monotonic`. Neither library changes what `clock_gettime` says of it."""
    return time.clock_gettime(_MONOTONIC)


class RealClockLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers go on under a frozen clock."""

    def time(self) -> float:
        return monotonic()


class _RealTime:
    """The module `time`, without what the two libraries do to it."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(time, name)
        if getattr(found, "__module__", None) == "freezegun.api":
            return getattr(sys.modules["freezegun.api"], f"real_{name}")
        escape = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
        if escape is None or not hasattr(escape.time, name):
            return found

        def real(*args: object) -> object:
            try:
                return getattr(escape.time, name)(*args)
            except ValueError:  # the clock is not set now
                return found(*args)

        return real


_REAL: Final = cast("Any", _RealTime())
_lock = threading.Lock()
_users = 0


@contextmanager
def in_use() -> Iterator[None]:
    """Make the real clock CipherMQ's, unless it runs on a simulated one. Blocks may overlap."""
    global _users
    with _lock:
        _users += 1
        if clock.source is time:
            clock.source = _REAL
    try:
        yield
    finally:
        with _lock:
            _users -= 1
            if not _users and clock.source is _REAL:
                clock.source = time
