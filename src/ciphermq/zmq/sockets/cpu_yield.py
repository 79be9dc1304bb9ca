"""Yields the CPU to ZeroMQ's I/O thread after a large packet has been passed to ZeroMQ.

A thread that encrypts a stream of large messages wakes the I/O thread with each packet, and goes on
encrypting. If all CPUs are busy, the I/O thread may not run until flow control stops the sending
thread, which can take milliseconds. The receiver is idle meanwhile. So the sending thread yields
the CPU after a large packet.

A yield may instead hand the CPU to another program, which keeps it for much longer. So after a slow
yield, the next yields are skipped.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from typing import Final

from ciphermq._common import limits
from ciphermq.zmq.protocol.packet import Buffer


def _yield_processor() -> None:
    if hasattr(os, "sched_yield"):
        os.sched_yield()


ZMQ_YIELD_FROM: Final = 128 * limits.KIB
"""After a frame of this size, the sending thread yields the CPU to ZeroMQ's thread, which can then
send it while the next frame is encrypted."""

ZMQ_SLOW_YIELD: Final = 0.0005
"""If yielding the CPU takes longer than this many seconds, we assume that another program got it.
ZeroMQ's own thread needs only a third of this time to send a megabyte.
"""

ZMQ_YIELDS_SKIPPED: Final = 256
"""The most yields of the CPU that are skipped in a row. After a yield that took too long, the next
yields are skipped, and their number doubles with each further slow yield. At this maximum, yields
cost one per cent of the time.
"""


class CpuYield:
    """Decides when a socket's sending thread should yield the CPU to ZeroMQ's I/O thread."""

    def __init__(
        self,
        step_back: Callable[[], None] = _yield_processor,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`step_back` is the function that yields the CPU to any thread that is waiting for it."""
        self._yield_processor = step_back
        self._clock = clock
        self._yields_to_skip = 0
        self._next_skip = 1

    def after_send(self, frames: Sequence[Buffer]) -> None:
        """Yield the CPU if it is worthwhile. Call this after passing `frames` to ZeroMQ."""
        if len(frames[-1]) < ZMQ_YIELD_FROM:
            return
        if self._yields_to_skip:
            self._yields_to_skip -= 1
            return
        began = self._clock()
        self._yield_processor()
        if self._clock() - began < ZMQ_SLOW_YIELD:
            self._next_skip = 1
        else:
            self._yields_to_skip = self._next_skip
            self._next_skip = min(2 * self._next_skip, ZMQ_YIELDS_SKIPPED)
