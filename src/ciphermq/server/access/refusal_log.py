"""Logs every refusal of access, with a rate limit so that no client can flood the log."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from ciphermq._common.telemetry import get_logger

REFUSAL_LOG_INTERVAL: Final = 60.0
"""Seconds in which the same refusal is logged once. Its repetitions are counted."""

MAX_REFUSALS_LOGGED: Final = 20
"""Maximum different refusals of one client that are logged in an interval. Further ones are only
counted.
"""

_log = get_logger("server")


class RefusalLog:
    """Logs a new refusal at once, and its repetitions as a count at the end of the interval."""

    def __init__(self) -> None:
        self._repeats: dict[str, Counter[str]] = {}
        """For each client, how often each logged reason has recurred."""
        self._further: dict[str, tuple[int, str]] = {}
        """For each client, the number of refusals beyond the limit, and the latest reason."""
        self._timer: asyncio.TimerHandle | None = None

    def note(self, client: str, reason: str) -> None:
        """Log or count a refusal."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REFUSAL_LOG_INTERVAL, self.flush)
        repeats = self._repeats.setdefault(client, Counter())
        if reason in repeats:
            repeats[reason] += 1
        elif len(repeats) < MAX_REFUSALS_LOGGED:
            repeats[reason] = 0
            _log.warning("access refused", client=client, reason=reason)
        else:
            self._further[client] = self._further.get(client, (0, ""))[0] + 1, reason

    def flush(self) -> None:
        """Log the counts, and begin a new interval."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for client, repeats in self._repeats.items():
            for reason, times in (+repeats).items():
                _log.warning("access refused again", client=client, times=times, reason=reason)
        for client, (times, reason) in self._further.items():
            _log.warning("access refused for more reasons", client=client, times=times, last=reason)
        self._repeats, self._further = {}, {}
