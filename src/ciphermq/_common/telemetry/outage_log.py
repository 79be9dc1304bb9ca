"""Logs the failures of a loop that retries, without flooding the log.

An outage can last for hours, and an error tracker makes an event of each logged error. So the log
gets an outage's beginning, each new reason, a rare reminder, and the end.
"""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from ciphermq._common import clock

REMINDER: Final = 3600.0
"""Seconds without a line after which a lasting outage is logged again."""

BURST: Final = 16
"""How many failures can be logged in quick succession, and how many reasons are remembered.

Remembering only the last reason is not enough: a URL may name several servers, which are tried in
random order, and each may fail for a different reason.
"""

REFILL: Final = 300.0
"""Seconds between two logged failures once the `BURST` is used up. This limit applies if a reason's
text differs each time, or if every other attempt succeeds.
"""

RESERVE: Final = 4
"""How much of the `BURST` is kept for reasons that have not been logged before. Otherwise one
failure that comes and goes would use up every line, and hide a second failure.
"""

_REASON_FIELDS: Final = ("reason", "error", "why")


class FailureLog(Protocol):
    """Where an `OutageLog` writes: a `Logger`, or a program's console."""

    def warning(self, event: str, **fields: Any) -> None: ...

    def error(self, event: str, **fields: Any) -> None: ...


class OutageLog:
    """The log of one activity that is retried while it fails.

    Report each failure with `warning` or `error`, and each success with `end`. Threads share this
    object without a lock, because a race only repeats a line.
    """

    def __init__(self, log: FailureLog, ended: str | None, **fields: Any) -> None:
        """Write to `log`, and add `fields` to every line.

        `ended` is the event for an outage's end, or None if the caller's next line tells of the
        success. It is a warning, so that whoever has seen the beginning also sees the end.
        """
        self._log = log
        self._ended = ended
        self._fields = fields
        self._began: float | None = None
        self._reasons: deque[tuple[str, ...]] = deque(maxlen=BURST)
        """The reasons that were logged in this outage."""
        self._known: deque[tuple[str, ...]] = deque(maxlen=BURST)
        """The reasons that were logged in this outage or an earlier one."""
        self._last_line = 0.0
        self._allowance = float(BURST)

    def warning(self, event: str, **fields: Any) -> None:
        """Note a failure, and log it as a warning if it is news or a reminder is due.

        A failure is news if this outage has not yet had its event with the same `reason`, `error`
        or `why`, and an `exc_info` of the same class from the same line.
        """
        self._failed(self._log.warning, event, fields)

    def error(self, event: str, **fields: Any) -> None:
        """Note a failure as `warning` does, but log it as an error."""
        self._failed(self._log.error, event, fields)

    def end(self, **fields: Any) -> None:
        """Note a success. If a logged outage ends with it, log how long that outage has lasted."""
        if (began := self._began) is None:
            return
        self._began = None
        was_logged = bool(self._reasons)
        self._reasons.clear()
        if was_logged and self._ended is not None:
            seconds = round(clock.source.monotonic() - began)
            self._log.warning(self._ended, **self._fields, **fields, outage_seconds=seconds)

    def _failed(self, write: Callable[..., None], event: str, fields: dict[str, Any]) -> None:
        now = clock.source.monotonic()
        if (began := self._began) is None:
            began = self._began = now
        silence = max(0.0, now - self._last_line)
        reason = _reason(event, fields)
        if reason in self._reasons:
            if silence < REMINDER:
                return
            # A caller without an event for the end may never call `end`, and its failures may then
            # be days apart. So we don't state a duration for it.
            if self._ended is not None:
                fields["outage_seconds"] = round(now - began)
        allowance = min(BURST, self._allowance + silence / REFILL)
        if allowance < 1 + (RESERVE if reason in self._known else 0):
            return
        self._allowance = allowance - 1
        self._last_line = now
        for reasons in (self._reasons, self._known):
            if reason not in reasons:
                reasons.append(reason)
        write(event, **self._fields, **fields)


def _reason(event: str, fields: dict[str, Any]) -> tuple[str, ...]:
    """Return what distinguishes a failure from the others of its outage."""
    texts = (str(fields.get(name)) for name in _REASON_FIELDS)
    error = fields.get("exc_info")
    frames = traceback.walk_tb(getattr(error, "__traceback__", None))
    places = [f"{frame.f_code.co_filename}:{line}" for frame, line in frames]
    return (event, type(error).__name__, *places[-1:], *texts)
