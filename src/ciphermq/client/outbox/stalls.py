"""Reports a relay that has messages to send and gets no confirm.

Each route is timed separately, so that other routes' traffic doesn't hide a full queue. The relay
logs a stall, and stores it for `Outbox.status`, which other processes call. The stored marks expire
unless they are renewed, because the next relay may be an older release that never clears them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.database.operations import Operation
from ciphermq.client.outbox import marks

OUTBOX_STALL: Final = 30.0  # limit
"""How long a relay waits for a confirm before it reports a stall. A broker's restart or a failover
takes less."""

_CHECK_INTERVAL: Final = 2.0
_RENEW_INTERVAL: Final = 20.0
_VALID_MS: Final = 90_000
"""How long a stored stall stays valid. It outlasts a round in which a request times out."""

_log = get_logger("client")


class StallWatch:
    """Times the active relay's waits for confirms. Each `now` is a time on a monotonic clock."""

    def __init__(self, reason: Callable[[int | None], str]) -> None:
        """`reason` explains why a route gets no confirm."""
        self.check_at = -math.inf
        self._reason = reason
        self._since: dict[int | None, float] = {}
        self._renew_at: float | None = None
        """When to renew the stored marks, or None if there is no stall."""

    def confirmed(self, route: int) -> None:
        """Note that the broker has confirmed a batch of this route."""
        self._since.pop(route, None)

    def check(self, waiting: Iterable[int | None], now: float) -> Operation[None] | None:
        """Log the start and the end of a stall, and return the operation to commit, or None.

        `waiting` has the routes that need a confirm. It also has None if rows wait for a
        connection.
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
                "the relay is stalled: it gets no confirm from the broker",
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
    """Return the value of `OutboxStatus.stalled_for`.

    `sealed_ms` is the time of the oldest unconfirmed batch. It reveals a stall even if the relay
    has stored no marks.
    """
    since_ms = sealed_ms or at_ms
    if ((yield from marks.read(marks.STALLED_UNTIL)) or 0) > at_ms:
        since_ms = min(since_ms, (yield from marks.read(marks.STALLED_SINCE)) or at_ms)
    seconds = (at_ms - since_ms) / 1000
    return seconds if seconds >= OUTBOX_STALL else 0.0
