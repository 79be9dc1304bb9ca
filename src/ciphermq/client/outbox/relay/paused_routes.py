"""Decides when a relay retries the routes (destinations) whose batches could not be sent.

A retry costs database statements and a request to the broker, during which other routes wait. So
routes are resumed one at a time, however many have failed. Each route that then succeeds lets two
more resume at once. All routes therefore recover quickly from a common cause, such as a broker's
outage.
"""

from __future__ import annotations

from typing import Final

from ciphermq.errors import CipherMQError

_RESUME_INTERVAL: Final = 0.05


class PausedRoutes:
    """The routes that are paused after an error. Each `now` is a time on a monotonic clock."""

    def __init__(self, hold: float) -> None:
        """Create an empty set of routes, in which each pause lasts at least `hold` seconds."""
        self.until: dict[int, float] = {}
        """When each paused route may be resumed, the earliest first."""
        self.errors: dict[int, CipherMQError] = {}
        """The last error of each route, until one of its batches is confirmed."""
        self._hold = hold
        self._credit = 0
        self._next_at = 0.0

    def __contains__(self, route: int) -> bool:
        return route in self.until

    def pause(self, route: int, error: CipherMQError, now: float) -> bool:
        """Pause a route. Returns whether it has failed for a new reason."""
        former, self.errors[route] = self.errors.get(route), error
        self.until.pop(route, None)
        self.until[route] = now + self._hold
        return former is None or former.code != error.code

    def confirmed(self, route: int) -> None:
        """Note that the broker has confirmed a batch of this route.

        If the route had failed before, it has now recovered. The cause may be gone for other paused
        routes too, so two of them may resume without waiting for their turn.
        """
        if route not in self.until and self.errors.pop(route, None) is not None:
            self._credit += 2

    def resume(self, now: float) -> None:
        """Resume the routes whose turn has come."""
        count, self._credit = self._credit + (now >= self._next_at), 0
        for _ in range(min(count, len(self.until))):
            route = next(iter(self.until))
            if self.until[route] > now:
                return
            del self.until[route]
            self._next_at = now + _RESUME_INTERVAL
