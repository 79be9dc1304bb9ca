"""The deadline of one call of a handler. Only the call's own time counts towards its timeout."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from ciphermq._common import clock
from ciphermq._common.process import debugger


class CallDeadline:
    """Knows from when a call's timeout counts. The call is due that timeout after `start`.

    Any thread may use this object. Nothing blocks while the lock is held.
    """

    __slots__ = ("_lock", "_paused_at", "_pauses", "_start")

    def __init__(self, start: float) -> None:
        self._lock = threading.Lock()
        self._start = start
        self._pauses = 0
        """How many `paused` blocks are open, in all threads."""
        self._paused_at = start
        """When the first of the open `paused` blocks began."""

    @property
    def start(self) -> float:
        """When the timeout starts, on the monotonic clock. This time is in the future while the
        call waits for its turn or for a database connection, and during a pause.
        """
        with self._lock:
            return math.inf if self._pauses else self._start

    @property
    def start_after_breakpoints(self) -> float:
        """Like `start`, but the timeout starts anew whenever a debugger resumes the process."""
        return max(self.start, debugger.resumed_at())

    def restart(self, *, after: float = 0.0) -> None:
        """Start the timeout anew: now, or `after` that many seconds. A pause stays in force."""
        with self._lock:
            self._paused_at = clock.source.monotonic()
            self._start = self._paused_at + after

    def stop(self) -> None:
        """Keep the call from timing out, until `restart`."""
        self.restart(after=math.inf)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave the block's time out of the timeout. Blocks may nest, or overlap in several
        threads, and the timeout goes on when the last block has ended.
        """
        with self._lock:
            if not self._pauses:
                self._paused_at = clock.source.monotonic()
            self._pauses += 1
        try:
            yield
        finally:
            with self._lock:
                self._pauses -= 1
                if not self._pauses:
                    self._start += clock.source.monotonic() - self._paused_at
