"""Clocks: the time of day, which may be changed, one that never jumps, and another machine's.

The core reads every clock through `source`, so a simulation gives it another time by replacing that
one name.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from ciphermq._common import limits
from ciphermq.errors import ClockWrong

source = time
"""The system's clocks and `sleep`. Write ``clock.source.monotonic()``, so that the name is looked
up at each call."""

_STEADY: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that also counts while the machine sleeps, where the system has one."""


def now_ms() -> int:
    """The time in milliseconds since 1970, by the machine's clock, which may be set at any time."""
    return source.time_ns() // 1_000_000


def from_source(given: Callable[[], float]) -> Callable[[], float]:
    """The clock to use for an argument whose default is `time.time` or `time.monotonic`."""
    if given is time.time:
        return source.time
    return source.monotonic if given is time.monotonic else given


class SteadyClock:
    """Gives milliseconds since 1970, from the time of day at its start and a clock that nobody can
    set.

    With the time of day alone, nothing would time out for an hour after the clock is set back by
    one; after it is set forward, all unacknowledged deliveries would time out at once.
    """

    def __init__(self) -> None:
        self._start = source.time_ns() - source.clock_gettime_ns(_STEADY)

    def __call__(self) -> int:
        return (self._start + source.clock_gettime_ns(_STEADY)) // 1_000_000


class RetentionClock:
    """Gives the time by which old records are deleted, in milliseconds since 1970.

    It is a `SteadyClock`, so a clock that is set forward deletes nothing early. It is never ahead
    of the time of day either, which covers a clock that was ahead at the start and is then
    corrected.
    """

    def __init__(self) -> None:
        self._steady = SteadyClock()

    def __call__(self) -> int:
        return min(self._steady(), now_ms())


class RemoteClock:
    """Another machine's clock, estimated from one reading and the time that has passed since.

    A later change of this machine's clock is therefore noticed at once, without another reading.
    """

    def __init__(self, said_ms: int, machine: str) -> None:
        """`machine` names the clock's owner in errors."""
        self._offset_ms = said_ms - source.clock_gettime_ns(_STEADY) // 1_000_000
        self._machine = machine

    def check(self, now_ms: int) -> None:
        """Raise `ClockWrong` when the other machine and this one, whose clock says `now_ms`, can't
        both have the right time."""
        skew_ms = self._offset_ms + source.clock_gettime_ns(_STEADY) // 1_000_000 - now_ms
        if abs(skew_ms) > limits.CLOCK_SKEW * 1000:
            ahead = "behind" if skew_ms > 0 else "ahead of"
            raise ClockWrong(
                f"this machine's clock is {abs(skew_ms) / 1000:.0f} s {ahead} {self._machine}; "
                f"{limits.CLOCK_SKEW} s are allowed, or genuine messages would look old or forged: "
                "set the clock that is wrong"
            )
