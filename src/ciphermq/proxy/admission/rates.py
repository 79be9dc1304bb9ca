"""Limits of rates and numbers: bytes a second from a client, connections of a virtual host.

All of it is pure: `now` is an argument, from any clock that does not go back, in seconds.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping
from typing import Final, NamedTuple

from ciphermq.proxy.model import Configuration, LimitKind

_READS_A_SECOND: Final = 20
_LEAST_READ: Final = 512


class TokenBucket:
    """A rate: tokens come back at `rate` a second, up to one second's worth.

    So a limit of 100 lets 100 through at once, and 100 a second from then on.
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
        """Take so many tokens, for bytes that have come; the seconds to wait before more may."""
        self._tokens = tokens = self._fill(now) - size
        return -tokens / self.rate if tokens < 0 else 0.0

    def is_full(self, now: float) -> bool:
        """Whether a new bucket would be the same."""
        return self._fill(now) >= self.rate

    @property
    def read_size(self) -> int:
        """The most bytes to be read at once, so that they flow evenly."""
        return max(_LEAST_READ, int(self.rate) // _READS_A_SECOND)


class RateAlarm:
    """Finds seconds in which more than `rate` bytes came, once for each such second."""

    __slots__ = ("_count", "_since", "_told", "rate")

    def __init__(self, rate: int, now: float) -> None:
        self.rate = rate
        self._count = 0
        self._since = now
        self._told = False

    def exceeds(self, size: int, now: float) -> bool:
        """Count bytes that have come; whether they are the first too many of this second."""
        if now - self._since >= 1.0:
            self._count, self._since, self._told = 0, now, False
        self._count += size
        if self._count > self.rate and not self._told:
            self._told = True
            return True
        return False


RATES: tuple[LimitKind, ...] = ("conn_rate_alarm", "conn_rate")
CAPS: tuple[LimitKind, ...] = ("connections_alarm", "connections")


class LimitDecision(NamedTuple):
    """What the limits say to one new connection."""

    refusal: str = ""
    """A sentence for the client; empty: it may come in, and holds a place."""
    alarms: tuple[str, ...] = ()
    """Sentences for the log."""


PROXY_RATES: Final = 10_000
"""Virtual hosts whose rates are remembered at a time."""


class ConnectionLimits:
    """Rates and caps of all virtual hosts, counted in the supervisor over all workers.

    A holder is a worker. When it has died, its connections are counted no more.
    """

    def __init__(self) -> None:
        self._rates: dict[LimitKind, dict[str, TokenBucket]] = {kind: {} for kind in RATES}
        self._sweep: dict[LimitKind, int] = dict.fromkeys(RATES, PROXY_RATES)
        self._held: defaultdict[Hashable, Counter[str]] = defaultdict(Counter)

    def admit(
        self, configuration: Configuration, vhost: str, holder: Hashable, now: float
    ) -> LimitDecision:
        """Judge a new connection. One that is let in holds a place until `release`."""
        alarms: list[str] = []
        for kind in (*CAPS, *RATES):
            limit = configuration.limit(kind, vhost)
            if limit is None or self._fits(kind, vhost, limit, now):
                continue
            sentence = _sentence(kind, vhost, limit)
            if not kind.endswith("_alarm"):
                return LimitDecision(sentence, tuple(alarms))
            alarms.append(f"AMQPPROX_CONNECTION_LIMIT {sentence}")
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
                # Names are strangers' words: looking through them must not cost each its number.
                self._sweep[kind] = max(PROXY_RATES, 2 * len(buckets))
            bucket = buckets[vhost] = TokenBucket(limit, now)
        return bucket.take(now)

    def held(self, vhost: str) -> int:
        return sum(places[vhost] for places in self._held.values())

    def release(self, vhost: str, holder: Hashable) -> None:
        """A connection that was let in is gone."""
        places = self._held[holder]
        places[vhost] -= 1
        if places[vhost] <= 0:
            del places[vhost]

    def recount(self, holder: Hashable, held: Mapping[str, int]) -> None:
        """What a worker holds, by its own count: a limit may be younger than its connections."""
        self._held[holder] = Counter({vhost: number for vhost, number in held.items() if number})

    def forget(self, holder: Hashable) -> None:
        """A worker is gone, and its connections with it."""
        self._held.pop(holder, None)


def _sentence(kind: LimitKind, vhost: str, limit: int) -> str:
    if kind in CAPS:
        return f"Vhost '{vhost}' has reached its limit of {limit} connections."
    return f"Vhost '{vhost}' has reached its limit of {limit} connections a second."
