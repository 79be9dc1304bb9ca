"""Converts the broker's monotonic time (`now`) to the time of day and to the time for expiry.

`ciphermq.server.engine.clock` explains what each of these times is used for.
"""

from __future__ import annotations

from typing import NamedTuple


class Times(NamedTuple):
    """The offsets in ms from the monotonic time to the time of day and to the trusted time.

    Messages expire by the trusted time, which does not follow a forward jump of the system clock
    until a client has confirmed the new time. See `ciphermq.server.engine.clock`.
    """

    day_offset: int = 0
    trusted_offset: int = 0
    expiry_paused: bool = False
    agreed_offset: int = 0
    """The value that `day_offset` had when a client's clock last agreed with the broker's."""

    @property
    def confirmed(self) -> bool:
        """Whether a client's clock has agreed with the broker's time of day."""
        return self.day_offset == self.trusted_offset and not self.expiry_paused

    def of_day(self, now: int) -> int:
        """Return the time of day."""
        return now + self.day_offset

    def of_publish(self, now: int, created_ms: int) -> int:
        """Return the publish time for a batch that its sender sealed at `created_ms`.

        A queue's time to live counts from the publish time. If the broker's clock has jumped, and
        no client's clock has confirmed the new time yet, the broker doesn't know whether the old or
        the new time is right. So it uses `created_ms`, limited to the range between those two
        times.
        """
        latest_ms = now + max(self.day_offset, self.agreed_offset)
        return max(now + self.trusted_offset, min(created_ms, latest_ms))

    def of_expiry(self, now: int) -> int:
        """Return the time to compare with messages' expiry times, or 0 while expiry is paused."""
        return 0 if self.expiry_paused else now + self.trusted_offset

    def of_retention(self, now: int) -> int:
        """Return the time that is used to measure how long an unfinished upload has been idle.

        This is the earlier of the monotonic time and the trusted time of day, so that a forward
        jump of the system's clock deletes no payload.
        """
        return now + min(0, self.trusted_offset)
