"""Warns of a handler that keeps SQLite's write lock for so long that the application may fail."""

from __future__ import annotations

from typing import Final

from ciphermq._common import clock
from ciphermq._common.process import debugger
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.calls.call import HandlerCall

SERVICE_LONG_WRITE_LOCK: Final = 2.0  # limit
"""A service warns of a handler's call that holds SQLite's write lock for this long. By default, an
application's own write fails after waiting for five seconds.
"""

_log = get_logger("client")


class WriteLockWatch:
    """A context manager around a handler call that holds SQLite's write lock. It logs a warning if
    the call takes too long.

    Each queue gets only one such warning. `warned` holds the queues that have had theirs.
    """

    def __init__(self, call: HandlerCall, warned: set[str]) -> None:
        self._call = call
        self._warned = warned

    def __enter__(self) -> None:
        self._began = clock.source.monotonic()

    def __exit__(self, *_: object) -> None:
        now = clock.source.monotonic()
        if now - self._began < SERVICE_LONG_WRITE_LOCK:
            return
        seconds = now - max(self._began, debugger.resumed_at())  # a breakpoint doesn't count
        queue = self._call.message.queue
        if seconds >= SERVICE_LONG_WRITE_LOCK and queue not in self._warned:
            self._warned.add(queue)
            _log.warning(
                "a handler has held SQLite's write lock for seconds, which blocks the "
                "application's writes: if it waits for another system, give it `transaction=False`",
                handler=self._call.handler_name,
                queue=queue,
                seconds=round(seconds, 1),
            )
