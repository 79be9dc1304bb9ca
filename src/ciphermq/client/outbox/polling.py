"""Decides when a relay looks into its Outbox: often while there is traffic, and seldom otherwise.

A service's commits wake the relay of its own process. On PostgreSQL, every commit wakes a relay
that sleeps: see `postgres_waking`. Polls find the rest.

A sleeping relay still does rounds, for example to save confirms and receipts. Such a round doesn't
query for new rows, unless the relay has a reason to expect some or `OUTBOX_SLEEP` has passed.
"""

from __future__ import annotations

import math
from typing import Final

OUTBOX_POLL: Final = 0.05  # limit
"""How often an idle relay looks into its Outbox if commits can't wake it, as in SQLite."""

OUTBOX_SLEEP: Final = 1.0  # limit
"""How often an idle relay looks into its Outbox if commits wake it. Those of an older release may
not do so."""

OUTBOX_BUSY_POLL: Final = 0.005  # limit
"""How often a relay looks into its Outbox just after a message. It slows down to `OUTBOX_POLL`
within half a second."""

OUTBOX_CONFIRM_WAIT: Final = 0.5  # limit
"""How long a relay keeps a confirm for the commit of its batch's receipt. After a crash in that
time, the batch is sent again, and the broker deduplicates it."""

_MOST_LINGER: Final = 0.02
_TIMER_RESOLUTION: Final = 0.001


class PollSchedule:
    """One relay's recent traffic. `now` is the time on a monotonic clock."""

    def __init__(self) -> None:
        self._sealed_at = self._linger_until = self._receipt_due = -math.inf
        self._was_busy = False
        self._found_empty_at = -math.inf
        """When the last query for rows began, or -inf if rows may be waiting since then."""
        self.sleep = 0.0
        """The longest time between two queries while commits wake the relay, and otherwise 0."""

    def expect_rows(self) -> None:
        """Make the next round query for rows. Any thread may call this."""
        self._found_empty_at = -math.inf

    def begin_query(self, now: float) -> bool:
        """Return whether this round must query for rows.

        The query counts as empty from now on, so that a commit during it can't be forgotten. If it
        finds rows, call `expect_rows`.
        """
        if self._until_query(now) > 0:
            return False
        self._found_empty_at = now
        return True

    def _until_query(self, now: float) -> float:
        left = self._found_empty_at + self.sleep - now
        return left if left > _TIMER_RESOLUTION else 0

    def sealed(self, rows: int, now: float, *, caught_up: bool, receipts: bool = False) -> None:
        """These many rows were sealed. `caught_up`: no more were waiting. `receipts`: all of them
        ask for one."""
        self._was_busy = self.is_busy(now)
        self._sealed_at = now
        self._receipt_due = now + OUTBOX_CONFIRM_WAIT * receipts
        if caught_up:
            # A round costs as much as several rows, so dense traffic is left to collect.
            self._linger_until = now + min(rows * OUTBOX_BUSY_POLL, _MOST_LINGER)

    def lingers(self, now: float) -> bool:
        """Whether it is too early to look, even if a confirm has begun a round."""
        return now + _TIMER_RESOLUTION < self._linger_until

    def is_busy(self, now: float) -> bool:
        """Whether another commit is likely soon, which confirms and receipts can share."""
        return now - self._sealed_at < OUTBOX_POLL

    def is_dense(self, now: float) -> bool:
        """Whether rows come so often that polls cost less than a sleep for each."""
        return self._was_busy and self.is_busy(now)

    def expects_receipt(self, now: float) -> bool:
        """Whether a receipt's commit is likely soon, which confirms can share."""
        return now < self._receipt_due

    def is_idle(self, now: float) -> bool:
        """Whether the polls have slowed down to `OUTBOX_POLL`, and no confirm is kept."""
        return now - self._sealed_at >= max(10 * OUTBOX_POLL, OUTBOX_CONFIRM_WAIT)

    def longest_sleep(self, now: float) -> float:
        """Return the seconds until a sleeping relay must query for older senders' rows."""
        return self._until_query(now) or self.sleep

    def pause_asleep(self, now: float) -> float:
        """Seconds until the next round, which only has to save results, since commits notify."""
        return self._sealed_at + OUTBOX_POLL - now if self.is_busy(now) else OUTBOX_POLL

    def pause(self, now: float) -> float:
        """Seconds until the next look."""
        if self.lingers(now):
            return self._linger_until - now
        return min(max((now - self._sealed_at) / 10, OUTBOX_BUSY_POLL), OUTBOX_POLL)
