"""Counters for the status and the metrics: totals, durations and refusals."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

REFUSALS_REMEMBERED: Final = 200  # limit
"""How many recently refused clients and addresses the operators' page lists."""


class Counters(Counter[str]):
    """Named totals. Only one thread may change them; others may read them."""

    def __init__(self, *names: str) -> None:
        super().__init__(dict.fromkeys(names, 0))

    def add(self, name: str, amount: int = 1) -> None:
        """Add `amount` to the total `name`. A new total starts at 0."""
        self[name] += amount

    def snapshot(self) -> dict[str, int]:
        return dict(self)


class Histogram:
    """A histogram of durations with fixed buckets.

    Only one thread may change it; others may read it."""

    def __init__(self, bounds: Sequence[float]) -> None:
        """Create empty buckets with the upper `bounds`, which are in seconds and ascending."""
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0
        """The sum of all durations, in seconds."""

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(self.bounds, seconds)] += 1
        self.total += seconds


class RecentRefusal(msgspec.Struct):
    """The recent refusals of one peer with one error code.

    `who` is a client's id, or the address of an unauthenticated peer.
    """

    who: str
    code: str
    reason: str
    times: int
    last_ms: int


class Refusals:
    """Counts refused requests by error code, and lists the latest ones. Not thread-safe.

    A client that is refused repeatedly has only one entry for each code, so that it can't evict the
    entries of other clients.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.by_code: Counter[str] = Counter()
        self._now_ms = now_ms
        self._recent: OrderedDict[tuple[str, str], RecentRefusal] = OrderedDict()

    def count(self, code: str) -> None:
        self.by_code[code] += 1

    def remember(self, who: str, code: str, reason: str) -> None:
        """Count a refusal and keep it for `recent`."""
        self.count(code)
        entry = self._recent.pop((who, code), None) or RecentRefusal(who, code, reason, 0, 0)
        entry.reason = reason
        entry.times += 1
        entry.last_ms = self._now_ms()
        self._recent[who, code] = entry
        if len(self._recent) > REFUSALS_REMEMBERED:
            self._recent.popitem(last=False)

    def recent(self) -> list[RecentRefusal]:
        """Return the latest refusals, newest first."""
        return list(reversed(self._recent.values()))
