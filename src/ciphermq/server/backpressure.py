"""Stops reading from publishers while the engine can't keep up."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ciphermq._common import limits
from ciphermq.server.engine.interface import Engine

MAX_PENDING_BYTES: Final = 64 * limits.MIB
"""Maximum published bytes, over all connections, that are not yet on disk.

Above this limit the broker stops reading from publishers. The limit is the size of eight of the
journal's largest writes, each of which takes about 10 ms on a fast disk.
"""


class ReadPause:
    """Pauses reading from a connection for as long as at least one reason to pause remains."""

    def __init__(self, pause: Callable[[], None], resume: Callable[[], None]) -> None:
        self._pause = pause
        self._resume = resume
        self._reasons: set[str] = set()

    def hold(self, reason: str) -> None:
        """Pause, or stay paused, for `reason`."""
        if not self._reasons:
            self._pause()
        self._reasons.add(reason)

    def release(self, reason: str) -> None:
        """Remove a reason; if no other is left, resume reading."""
        if reason in self._reasons:
            self._reasons.discard(reason)
            if not self._reasons:
                self._resume()


class Backpressure:
    """Pauses publishers while too many bytes wait for the disk."""

    _REASON = "the disk"

    def __init__(self, engine: Engine, high_water: int = MAX_PENDING_BYTES) -> None:
        self._engine = engine
        self._high_water = high_water
        self._held: dict[ReadPause, None] = {}
        self.stops = 0
        """How often a publisher was paused."""

    def check(self, read_pause: ReadPause) -> None:
        """Pause this publisher if too many bytes wait for the disk. Called after each publish."""
        if self._engine.pending_bytes <= self._high_water or read_pause in self._held:
            return
        if not self._held:
            self._engine.on_low_water(self._resume_all)
        self._held[read_pause] = None
        self.stops += 1
        read_pause.hold(self._REASON)

    def forget(self, read_pause: ReadPause) -> None:
        """Forget a connection that has ended."""
        self._held.pop(read_pause, None)

    def _resume_all(self) -> None:
        held, self._held = self._held, {}
        for read_pause in held:
            read_pause.release(self._REASON)
