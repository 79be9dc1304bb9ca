"""A timer wheel: many timers, few wake-ups.

Items are grouped in buckets by due time, rounded up to a quantum, so adding one costs a list
append, and a sweep touches only items that are due. A timer that is no longer needed is not
searched for: `drop` counts it, and a bucket is cleaned once half of it is stale. So the wheel uses
at most twice the memory of the timers in use.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable
from typing import Final

_CLEAN_FROM: Final = 64
"""Cancelled timers stay in their bucket until a clean-up. The clean-up is not worth its time while
a bucket has fewer cancelled timers than this. The same threshold applies to the list of buckets.
"""


class TimerWheel[T]:
    """Timers of one type. `wanted` says whether an item's timer is still needed."""

    def __init__(self, quantum_ms: int, wanted: Callable[[T], bool]) -> None:
        self._quantum = quantum_ms
        self._wanted = wanted
        self._buckets: dict[int, list[T]] = {}
        self._stale: dict[int, int] = {}
        self._ticks: list[int] = []
        self._due: list[T] = []
        """The items of the current due bucket that have not been returned yet, in reverse order."""
        self._due_tick = 0
        self._latest_due_tick: float = -math.inf
        self.deadline: float = math.inf
        """When `due` may next return something."""

    def __len__(self) -> int:
        """The number of items, including those no longer wanted."""
        return len(self._due) + sum(map(len, self._buckets.values()))

    def add(self, at_ms: int, item: T) -> None:
        """Add an item that becomes due at `at_ms`, rounded up to the wheel's resolution."""
        tick = -(-at_ms // self._quantum)
        bucket = self._buckets.get(tick)
        if bucket is None:
            self._buckets[tick] = [item]
            heapq.heappush(self._ticks, tick)
            self.deadline = min(self.deadline, tick * self._quantum)
        else:
            bucket.append(item)

    def drop(self, at_ms: int) -> None:
        """Note that one item that was added for `at_ms` is no longer wanted."""
        tick = -(-at_ms // self._quantum)
        bucket = self._buckets.get(tick)
        if bucket is None:
            return
        stale = self._stale.get(tick, 0) + 1
        if stale < len(bucket) and (stale < _CLEAN_FROM or stale * 2 < len(bucket)):
            self._stale[tick] = stale
            return
        bucket[:] = filter(self._wanted, bucket)
        self._stale.pop(tick, None)
        if not bucket:
            del self._buckets[tick]
            if len(self._ticks) > 2 * len(self._buckets) + _CLEAN_FROM:
                self._ticks = sorted(self._buckets)
            self._find_deadline()

    def discard(self, unwanted: Callable[[T], bool], times_ms: Iterable[int]) -> None:
        """Remove the items for which `unwanted` is true. They were added for one of `times_ms`."""
        ticks = {-(-at_ms // self._quantum) for at_ms in times_ms}
        if ticks and min(ticks) <= self._latest_due_tick:
            # An item has become due, and may have been added again for a time that we don't know.
            self._due = [item for item in self._due if not unwanted(item)]
            ticks = set(self._buckets)
        for tick in filter(self._buckets.__contains__, ticks):
            bucket = self._buckets[tick]
            bucket[:] = (item for item in bucket if not unwanted(item))
            if not bucket:
                del self._buckets[tick]
                self._stale.pop(tick, None)
        self._find_deadline()

    def due(self, now_ms: int, most: int) -> list[T]:
        """Remove and return up to `most` items that are due and still wanted.

        Items of the same quantum are returned in the order in which they were added.
        """
        found: list[T] = []
        while len(found) < most and (self._due or self._next_bucket(now_ms)):
            item = self._due.pop()
            if self._wanted(item):
                found.append(item)
        self._find_deadline()
        return found

    def _next_bucket(self, now_ms: int) -> bool:
        """Move the next due bucket's items into `_due`; return False if no bucket is due."""
        while self._ticks and self._ticks[0] * self._quantum <= now_ms:
            tick = heapq.heappop(self._ticks)
            bucket = self._buckets.pop(tick, None)
            self._stale.pop(tick, None)
            if bucket:
                bucket.reverse()
                self._due, self._due_tick = bucket, tick
                self._latest_due_tick = max(self._latest_due_tick, tick)
                return True
        return False

    def _find_deadline(self) -> None:
        while self._ticks and self._ticks[0] not in self._buckets:
            heapq.heappop(self._ticks)
        if self._due:
            self.deadline = self._due_tick * self._quantum
        else:
            self.deadline = self._ticks[0] * self._quantum if self._ticks else math.inf
