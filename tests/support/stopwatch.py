"""Times tests, and keeps apart the time of what they share. `support.costs` records the results."""

from __future__ import annotations

import os
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

# Bound now: tests replace the functions of these modules.
_monotonic, _open, _read, _close = time.monotonic, os.open, os.read, os.close


def busy_seconds() -> float:
    """A clock that stands still while this thread waits for a core, where Linux tells that."""
    try:
        descriptor = _open("/proc/thread-self/schedstat", os.O_RDONLY)
    except OSError:
        return _monotonic()
    try:
        return _monotonic() - int(_read(descriptor, 100).split()[1]) / 1e9
    finally:
        _close(descriptor)


class Stopwatch:
    """Adds up seconds by name. Time within nested names counts for the innermost alone."""

    def __init__(self) -> None:
        self._seconds: Counter[str] = Counter()
        self._names: list[str] = []
        self._since = 0.0

    @property
    def is_running(self) -> bool:
        return bool(self._names)

    @property
    def names(self) -> list[str]:
        """What was timed since the last `take`."""
        return list(self._seconds)

    def start(self, name: str) -> None:
        self._add()
        self._names.append(name)

    def stop(self) -> None:
        self._add()
        self._names.pop()

    def _add(self) -> None:
        before, self._since = self._since, busy_seconds()
        if self._names:
            self._seconds[self._names[-1]] += max(0.0, self._since - before)

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        self.start(name)
        try:
            yield
        finally:
            self.stop()

    def take(self) -> dict[str, float]:
        """Return the seconds of each name that was timed, and begin anew."""
        seconds, self._seconds = self._seconds, Counter()
        return dict(seconds)


STOPWATCH = Stopwatch()


@contextmanager
def shared_cost(name: str) -> Iterator[None]:
    """Wrap each use of something that the first test to need it starts for all, such as a server.

    The time counts for `name`, and not for that test.
    """
    if STOPWATCH.is_running and threading.current_thread() is threading.main_thread():
        with STOPWATCH.timing(name):
            yield
    else:
        yield
