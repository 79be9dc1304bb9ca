"""Collects garbage when the end of a call can't be recorded in SQLite.

A handler with `transaction=False` may write on a connection or a session of its own, and forget to
commit or close it. Such objects are in reference cycles, so they keep SQLite's write lock until
Python collects garbage. A worker that waits for that lock allocates little, so it would not collect
for a long time, and all of the application's writes would fail meanwhile.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common import clock
from ciphermq._common.process import threads
from ciphermq.service.calls.borrowed_loop import BorrowedLoop

_STALL: Final = 1.0
"""How many seconds without a recorded call make us suspect a leaked lock. By default, the
application's writes fail after five seconds.
"""
_CHECKS: Final = 3
"""How often we check one record. `gc.collect` does nothing while another thread collects."""


class LeakCollector:
    """Watches the records of one handler's calls from the service's event loop, because the call's
    own thread waits inside SQLite.
    """

    def __init__(self, loop: BorrowedLoop) -> None:
        self._loop = loop
        self._quiet_until = -math.inf
        """No collection happens before this time. During a backlog, a record may wait for a long
        time only because other calls are being recorded.
        """

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Collect garbage if the block, which records the end of a call, makes no progress."""
        ended = threads.Event()
        self._loop.call(self._check_later, ended, _CHECKS)
        try:
            yield
        finally:
            ended.set()
            self._quiet_until = clock.source.monotonic() + _STALL

    def _check_later(self, ended: threads.Event, checks: int) -> None:
        if checks and not ended.is_set():
            self._loop.loop.call_later(_STALL, self._check, ended, checks)

    def _check(self, ended: threads.Event, checks: int) -> None:
        if not ended.is_set() and clock.source.monotonic() >= self._quiet_until:
            gc.collect()
            self._quiet_until = clock.source.monotonic() + _STALL
        self._check_later(ended, checks - 1)
