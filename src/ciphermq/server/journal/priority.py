"""Lets the writer thread have the GIL while the event loop is busy.

In CPython only the thread that holds the GIL runs Python code. The writer thread releases the GIL
for each write and sync, and needs it again to confirm. A busy event loop's thread (the journal's
*owner*) releases the GIL only for the microseconds of its own system calls (each poll of its
sockets), and takes it back before the writer has woken up. Each time, the writer's wait for the GIL
(`sys.setswitchinterval`) starts again. Measured with an event loop that never slept, nothing was
confirmed for seconds.

So the owner releases the GIL on purpose. When the writer has been in a system call for longer
than a write usually takes, the owner blocks for a moment to let it run. If the writer was still
busy with the disk, the owner doesn't try again for a while.
"""

from __future__ import annotations

import math
import threading
from typing import Final

from ciphermq._common import clock

_YIELD_AFTER: Final = 0.000_5
"""If the writer thread has been in a system call for more than this many seconds, it is probably
waiting for the GIL, and the event loop yields to it.
"""
_YIELD_FOR: Final = 0.000_1
"""Seconds for which the event loop blocks, so that the writer thread can take the GIL. A sleeping
thread wakes up in half that time.
"""
_FIRST_PAUSE: Final = 0.001
_LONGEST_PAUSE: Final = 0.016
"""If yielding the GIL didn't let the writer thread run, the event loop pauses before it yields
again. The pause doubles each time, up to this many seconds. So a slow disk costs the event loop a
few per cent of its time at most.
"""


class WriterPriority:
    """Lets the writer thread get the GIL: the writer reports its state, and the loop yields."""

    def __init__(self) -> None:
        self.idle = True
        """Whether the writer has nothing to do, so that the event loop can skip
        `yield_to_writer`.
        """
        self._call_began = math.inf
        self._progress = threading.Lock()
        self._progress.acquire()
        self._next = 0.0
        self._pause = _FIRST_PAUSE

    # --- called by the writer -----------------------------------------------------------------

    def waiting(self) -> None:
        """Note that the writer is about to wait for an item."""
        self.idle = True
        self._call_began = math.inf
        if self._progress.locked():
            self._progress.release()

    def in_system_call(self) -> None:
        """Note that the writer is about to make a system call."""
        self._call_began = clock.source.monotonic()
        if self._progress.locked():
            self._progress.release()

    def running(self) -> None:
        """Note that the writer is running Python code again."""
        self.idle = False
        self._call_began = 0.0
        if self._progress.locked():
            self._progress.release()

    # --- called by the owner ------------------------------------------------------------------

    def yield_to_writer(self) -> None:
        """Block for a moment if the writer seems to be waiting for the GIL."""
        now = clock.source.monotonic()
        if now - self._call_began < _YIELD_AFTER or now < self._next:
            return
        self._progress.acquire(blocking=False)  # discard any earlier sign of the writer's progress
        if self._progress.acquire(timeout=_YIELD_FOR):
            self._pause = _FIRST_PAUSE
        else:
            self._next = clock.source.monotonic() + self._pause
            self._pause = min(2 * self._pause, _LONGEST_PAUSE)
