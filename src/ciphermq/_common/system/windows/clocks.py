"""Reads the clocks that `time` has no portable function for."""

from __future__ import annotations

import ctypes
import sys
import time
from types import ModuleType

from ciphermq._common.system.windows import api

assert sys.platform == "win32"  # noqa: S101

__all__ = ["steady_ns", "unfaked_monotonic", "unfrozen_time_ns"]


def steady_ns(source: ModuleType) -> int:
    """Read the monotonic clock, which also counts while the machine sleeps."""
    now: int = source.monotonic_ns()
    return now


def unfaked_monotonic() -> float:
    """Read the system's clock behind `time.monotonic`."""
    count, frequency = ctypes.c_int64(), ctypes.c_int64()
    api.QueryPerformanceCounter(ctypes.byref(count))
    api.QueryPerformanceFrequency(ctypes.byref(frequency))
    return count.value / frequency.value


def unfrozen_time_ns() -> int:
    """Call the built-in `time.time_ns`, which time-machine alters and freezegun only replaces."""
    read = getattr(sys.modules.get("freezegun.api"), "real_time_ns", time.time_ns)
    return int(read())
