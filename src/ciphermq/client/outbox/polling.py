"""Decides when a relay looks into its Outbox: often while there is traffic, and seldom otherwise.

Nothing wakes the relay. ``NOTIFY`` would make the application's commits wait for each other, and
``LISTEN`` doesn't pass a pooler in transaction mode.
"""

from __future__ import annotations

import math
from typing import Final

OUTBOX_POLL: Final = 0.05  # limit
"""How often an idle relay looks into its Outbox, which any process can write to."""

OUTBOX_BUSY_POLL: Final = 0.005  # limit
"""How often a relay looks into its Outbox just after a message. It slows down to `OUTBOX_POLL`
within half a second."""

_MOST_LINGER: Final = 0.02
_TIMER_RESOLUTION: Final = 0.001


class PollSchedule:
    """One relay's recent traffic. `now` is the time on a monotonic clock."""

    def __init__(self) -> None:
        self._sealed_at = self._linger_until = -math.inf

    def sealed(self, rows: int, now: float, *, caught_up: bool) -> None:
        """These many rows were sealed. `caught_up`: no more were waiting."""
        self._sealed_at = now
        if caught_up:
            # A round costs as much as several rows, so dense traffic is left to collect.
            self._linger_until = now + min(rows * OUTBOX_BUSY_POLL, _MOST_LINGER)

    def lingers(self, now: float) -> bool:
        """Whether it is too early to look, even if a confirm has begun a round."""
        return now + _TIMER_RESOLUTION < self._linger_until

    def is_busy(self, now: float) -> bool:
        """Whether another commit is likely soon, which confirms and receipts can share."""
        return now - self._sealed_at < OUTBOX_POLL

    def pause(self, now: float) -> float:
        """Seconds until the next look."""
        if self.lingers(now):
            return self._linger_until - now
        return min(max((now - self._sealed_at) / 10, OUTBOX_BUSY_POLL), OUTBOX_POLL)
