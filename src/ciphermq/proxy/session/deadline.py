"""Timeouts for the phases of a session, served by one timer per worker."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import ClassVar, Final


def _ignore(_: object) -> None:
    pass


_TICK: Final = 1.0
_NEVER: Final = math.inf


class Timer:
    """One loop timer for all sessions' timeouts. It fires at the next deadline, and at least once a
    second.

    A timer for each phase of each session would be expensive, because a session passes through many
    phases within milliseconds. Most sessions are open or closed by the time this shared timer
    fires.
    """

    latest: ClassVar[Timer | None] = None
    """The timer of the running loop. A worker has only one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        Timer.latest = self
        self.loop = loop
        self.waiting: set[Deadline] = set()
        """The deadlines to check when the timer fires. Some may have been disabled since."""
        self.fires = _NEVER
        self._handle: asyncio.TimerHandle | None = None

    def fire_by(self, at: float) -> None:
        """Schedule the timer to fire no later than `at`."""
        if self._handle is not None:
            self._handle.cancel()
        self.fires = min(at, self.loop.time() + _TICK)
        self._handle = self.loop.call_at(self.fires, self._fire)

    def _fire(self) -> None:
        self._handle, self.fires = None, _NEVER
        now = self.loop.time()
        for deadline in list(self.waiting):
            if deadline.at <= now:
                try:
                    deadline.expire()
                except Exception as error:  # noqa: BLE001  (a bug ends no other session)
                    what = {"message": "a session's timeout callback failed", "exception": error}
                    self.loop.call_exception_handler(what)
            elif deadline.at == _NEVER:
                self.waiting.discard(deadline)
        if self.waiting:
            self.fire_by(min(deadline.at for deadline in self.waiting))


class Deadline:
    """The timeout of a session's current phase. Each new phase replaces the previous timeout."""

    __slots__ = ("_now", "_on_late", "_session_late", "_timer", "_waiting", "_what", "at")

    def __init__(self, loop: asyncio.AbstractEventLoop, on_late: Callable[[str], None]) -> None:
        """Start without a deadline. `on_late` gets the name of each phase that times out."""
        timer = Timer.latest
        self._timer = timer if timer and timer.loop is loop else Timer(loop)
        self._waiting = self._timer.waiting
        self._now = loop.time
        self._session_late = on_late
        self._on_late: Callable[[str], None] | None = None
        self.at = _NEVER
        self._what = ""

    def set(self, seconds: float, what: str, on_late: Callable[[str], None] | None = None) -> None:
        """Replace the deadline: allow `seconds` for the phase `what`. `on_late` overrides the
        callback for this phase only."""
        self._what = what
        self._on_late = on_late
        self.at = at = self._now() + seconds
        self._waiting.add(self)
        if at < self._timer.fires:
            self._timer.fire_by(at)

    def set_at(self, at: float, what: str, on_late: Callable[[str], None] | None = None) -> None:
        """Like `set`, but with an absolute time on the loop's clock."""
        self._what = what
        self._on_late = on_late
        self.at = at
        self._waiting.add(self)
        if at < self._timer.fires:
            self._timer.fire_by(at)

    def clear(self) -> None:
        """Disable the deadline until the next `set`."""
        self.at, self._on_late = _NEVER, None

    def close(self) -> None:
        """Disable the deadline permanently."""
        self.at, self._on_late, self._session_late = _NEVER, None, _ignore
        self._waiting.discard(self)

    def expire(self) -> None:
        """Report that the phase has timed out."""
        self.at = _NEVER
        (self._on_late or self._session_late)(self._what)
