"""Limits on a client's data rate, and on the rate and number of a virtual host's connections.

Nothing here does I/O. `now` is an argument, from any monotonic clock, in seconds.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping
from typing import Final, NamedTuple

from ciphermq.proxy.model import Configuration, LimitKind

_READS_A_SECOND: Final = 20
_LEAST_READ: Final = 512


class TokenBucket:
    """A token bucket that refills at `rate` a second, and holds one second's worth.

    So a limit of 100 allows a burst of 100, and 100 a second from then on.
    """

    __slots__ = ("_at", "_tokens", "rate")

    def __init__(self, rate: float, now: float) -> None:
        self.rate = rate
        self._tokens = float(rate)
        self._at = now

    def _fill(self, now: float) -> float:
        self._tokens = min(self.rate, self._tokens + self.rate * max(0.0, now - self._at))
        self._at = max(self._at, now)
        return self._tokens

    def take(self, now: float) -> bool:
        if self._fill(now) < 1:
            return False
        self._tokens -= 1
        return True

    def delay_after(self, size: int, now: float) -> float:
        """Take tokens for `size` received bytes; return the seconds to wait before reading more."""
        self._tokens = tokens = self._fill(now) - size
        return -tokens / self.rate if tokens < 0 else 0.0

    def is_full(self, now: float) -> bool:
        """Return whether the bucket is full. It then equals a new bucket, and can be dropped."""
        return self._fill(now) >= self.rate

    @property
    def read_size(self) -> int:
        """The most bytes to read at once, so that a rate-limited client's data flows evenly."""
        return max(_LEAST_READ, int(self.rate) // _READS_A_SECOND)


class RateAlarm:
    """Detects when more than `rate` bytes arrive within a second, at most once for each second."""

    __slots__ = ("_count", "_reported", "_since", "rate")

    def __init__(self, rate: int, now: float) -> None:
        self.rate = rate
        self._count = 0
        self._since = now
        self._reported = False

    def exceeds(self, size: int, now: float) -> bool:
        """Count `size` received bytes; return whether they take this second's total over `rate`.

        The result is true at most once in each second.
        """
        if now - self._since >= 1.0:
            self._count, self._since, self._reported = 0, now, False
        self._count += size
        if self._count > self.rate and not self._reported:
            self._reported = True
            return True
        return False


RATES: tuple[LimitKind, ...] = ("conn_rate_alarm", "conn_rate")
CAPS: tuple[LimitKind, ...] = ("connections_alarm", "connections")


class LimitDecision(NamedTuple):
    """The result of checking a new connection against the limits."""

    refusal: str = ""
    """Why the connection is refused, as a message for the client. Empty if it is admitted."""
    alarms: tuple[str, ...] = ()
    """Alarm messages for the log."""


PROXY_RATES: Final = 10_000
"""How many virtual hosts may have a token bucket before the idle buckets are removed."""


class ConnectionLimits:
    """Enforces the limits on each virtual host's connection rate and number of connections. It runs
    in the supervisor, and counts across all workers.

    `holder` identifies the worker that has a connection. When a worker dies, its connections stop
    counting.
    """

    def __init__(self) -> None:
        self._rates: dict[LimitKind, dict[str, TokenBucket]] = {kind: {} for kind in RATES}
        self._sweep: dict[LimitKind, int] = dict.fromkeys(RATES, PROXY_RATES)
        self._held: defaultdict[Hashable, Counter[str]] = defaultdict(Counter)

    def admit(
        self, configuration: Configuration, vhost: str, holder: Hashable, now: float
    ) -> LimitDecision:
        """Check a new connection against the limits. If admitted, it counts until `release`."""
        alarms: list[str] = []
        for kind in (*CAPS, *RATES):
            limit = configuration.limit(kind, vhost)
            if limit is None or self._fits(kind, vhost, limit, now):
                continue
            message = _limit_message(kind, vhost, limit)
            if not kind.endswith("_alarm"):
                return LimitDecision(message, tuple(alarms))
            alarms.append(f"AMQPPROX_CONNECTION_LIMIT {message}")
        self._held[holder][vhost] += 1
        return LimitDecision(alarms=tuple(alarms))

    def _fits(self, kind: LimitKind, vhost: str, limit: int, now: float) -> bool:
        if kind in CAPS:
            return self.held(vhost) < limit
        buckets = self._rates[kind]
        bucket = buckets.get(vhost)
        if bucket is None or bucket.rate != limit:
            if len(buckets) >= self._sweep[kind]:
                for name in [name for name, one in buckets.items() if one.is_full(now)]:
                    del buckets[name]
                # Unauthenticated peers choose the vhost names, so don't scan all buckets again for
                # every new name. Wait until the number of buckets has doubled.
                self._sweep[kind] = max(PROXY_RATES, 2 * len(buckets))
            bucket = buckets[vhost] = TokenBucket(limit, now)
        return bucket.take(now)

    def held(self, vhost: str) -> int:
        return sum(slots[vhost] for slots in self._held.values())

    def release(self, vhost: str, holder: Hashable) -> None:
        """Stop counting an admitted connection, which has ended."""
        slots = self._held[holder]
        slots[vhost] -= 1
        if slots[vhost] <= 0:
            del slots[vhost]

    def recount(self, holder: Hashable, held: Mapping[str, int]) -> None:
        """Replace a worker's connection counts by the counts that the worker has reported.

        Connections to a virtual host without limits are not counted here, so this is needed when a
        limit is set later.
        """
        self._held[holder] = Counter({vhost: number for vhost, number in held.items() if number})

    def forget(self, holder: Hashable) -> None:
        """Drop the counts of a worker that has died."""
        self._held.pop(holder, None)


def _limit_message(kind: LimitKind, vhost: str, limit: int) -> str:
    if kind in CAPS:
        return f"Vhost '{vhost}' has reached its limit of {limit} connections."
    return f"Vhost '{vhost}' has reached its limit of {limit} connections a second."
