"""Converts the broker's `now`, which is a steady time, to the times that deadlines are stated in.

`ciphermq.server.engine.clock` says which time is for what.
"""

from __future__ import annotations

import math
from typing import NamedTuple


class Times(NamedTuple):
    """How far the other times are from the steady one, in ms."""

    day_offset: int = 0
    trusted_offset: int = 0
    expiry_paused: bool = False

    @property
    def confirmed(self) -> bool:
        """Whether a client has agreed with the time of day."""
        return self.day_offset == self.trusted_offset and not self.expiry_paused

    def of_day(self, now: int) -> int:
        """Return the time of day."""
        return now + self.day_offset

    def of_expiry(self, now: int) -> int:
        """Return the time up to which messages have expired."""
        return 0 if self.expiry_paused else now + self.trusted_offset

    def when_expiry_reaches(self, expires_ms: float) -> float:
        """Return the steady time at which `of_expiry` is `expires_ms`."""
        return math.inf if self.expiry_paused else expires_ms - self.trusted_offset

    def of_retention(self, now: int) -> int:
        """Return the time by which unfinished payloads age."""
        return now + min(0, self.trusted_offset)
