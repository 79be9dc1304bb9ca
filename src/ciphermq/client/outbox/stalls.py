"""Reports a stall: a relay has messages to send, but the broker confirms none of them.

Each route (destination) is timed separately, so that other routes' traffic doesn't hide a full
queue. The relay logs a stall, and stores it for `Outbox.status`, which other processes call. The
stored stall expires unless it is renewed, because a relay that is killed can't clear it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox import marks
from ciphermq.database.operations import Operation

OUTBOX_STALL: Final = 30.0  # limit
"""How long a relay waits for the broker to confirm a batch before it reports a stall. A broker's
restart or a failover takes less time than this.
"""

_CHECK_INTERVAL: Final = 2.0
_RENEW_INTERVAL: Final = 20.0
_VALID_MS: Final = 90_000
"""How long a stored report of a stall stays valid. It must last until the relay can renew it, even
if a request times out in between.
"""

_log = get_logger("client")


class StallWatch:
    """Times how long each route waits for the broker's confirmation. `now` is a monotonic time."""

    def __init__(self, reason: Callable[[int | None], str]) -> None:
        """`reason` returns a text that explains why a route's batches are not confirmed."""
        self.check_at = -math.inf
        self._reason = reason
        self._since: dict[int | None, float] = {}
        self._renew_at: float | None = None
        """When to renew the stored report of the stall, or None if there is no stall."""

    def confirmed(self, route: int) -> None:
        """Note that the broker has confirmed a batch of this route."""
        self._since.pop(route, None)

    def check(self, waiting: Iterable[int | None], now: float) -> Operation[None] | None:
        """Log the start and the end of a stall, and return the operation to commit, or None.

        `waiting` has the routes whose batches the broker has not confirmed. It also has None if
        rows wait for a connection.
        """
        self.check_at = now + _CHECK_INTERVAL
        self._since = {route: self._since.get(route, now) for route in waiting}
        route, since = min(self._since.items(), key=lambda each: each[1], default=(None, now))
        seconds = now - since
        if seconds < OUTBOX_STALL:
            if self._renew_at is None:
                return None
            self._renew_at = None
            _log.warning("the relay is no longer stalled")
            return marks.store(marks.STALLED_UNTIL, 0)
        if self._renew_at is None:
            _log.warning(
                "the relay is stalled: the broker confirms no message for a destination",
                seconds=round(seconds),
                reason=self._reason(route),
            )
        elif now < self._renew_at:
            return None
        self._renew_at = now + _RENEW_INTERVAL
        return _store(seconds, now_ms())


def _store(seconds: float, at_ms: int) -> Operation[None]:
    yield from marks.store(marks.STALLED_SINCE, at_ms - math.ceil(seconds * 1000))
    yield from marks.store(marks.STALLED_UNTIL, at_ms + _VALID_MS)


def read_duration(sealed_ms: int | None, at_ms: int) -> Operation[float]:
    """Return for how many seconds the relay has been stalled, for `OutboxStatus.stalled_for`.

    `sealed_ms` is the time of the oldest unconfirmed batch. It reveals a stall even if the relay
    has not reported one.
    """
    since_ms = sealed_ms or at_ms
    if ((yield from marks.read(marks.STALLED_UNTIL)) or 0) > at_ms:
        since_ms = min(since_ms, (yield from marks.read(marks.STALLED_SINCE)) or at_ms)
    seconds = (at_ms - since_ms) / 1000
    return seconds if seconds >= OUTBOX_STALL else 0.0
