"""What follows a message's failed delivery attempt: a retry after a delay, or a dead letter.

The broker, a keyed receiver, an Inbox that stores payloads and a `Service` each count attempts in a
store of their own. All of them ask this policy what a count means.
"""

from __future__ import annotations

from typing import NamedTuple

from ciphermq._common import limits
from ciphermq.protocol.ids import DEAD_PREFIX


class Retry(NamedTuple):
    """Deliver the message again."""

    delay: float
    """Seconds until then."""


class Reject(NamedTuple):
    """Make the message a dead letter."""

    reason: str


class RetryPolicy(NamedTuple):
    """The retries of one queue."""

    queue: str
    max_tries: int | None
    """None: the broker hasn't said, so the default applies."""

    @property
    def limit(self) -> int:
        """The attempts that a message has, unless it is a dead letter."""
        return self.max_tries or limits.MAX_TRIES

    def is_exhausted(self, failures: int) -> bool:
        """Whether a message with that many failed attempts has none left. A dead letter always has
        one: it has no further queue to go to."""
        return failures >= self.limit and not self.queue.startswith(DEAD_PREFIX)

    def after(
        self, failures: int, delay: float | None = None, *, timed_out: bool = False
    ) -> Retry | Reject:
        """Decide on a message that has just failed, for the `failures`-th time.

        `delay` is the receiver's own choice, in place of the back-off.
        """
        if self.is_exhausted(failures):
            return Reject("timeout" if timed_out else "tries")
        return Retry(backoff(failures) if delay is None else delay)


def backoff(failures: int) -> float:
    """Seconds to wait after that many failed attempts. No failure counts as one."""
    # The exponent is bounded, since a float overflows where a queue allows a thousand attempts.
    doublings = min(max(failures - 1, 0), 30)
    return min(limits.NACK_BACKOFF_INITIAL * 2.0**doublings, limits.NACK_BACKOFF_MAX)
