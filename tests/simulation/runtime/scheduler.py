"""Virtual time, and the one queue of events from which every simulated process runs."""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Final, Protocol

SECOND: Final = 1_000_000_000
_STEP: Final = 1_000
"""Nanoseconds that each event takes, so that a loop which waits for the clock comes to an end."""


class Actor(Protocol):
    """Somebody whose events are dropped once it is dead."""

    alive: bool

    def enter(self) -> None:
        """Prepare for one of its events."""


class Scheduler:
    """Runs events in the order of their times; those of one time in the order of their making."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_ns = 0
        self.steps = 0
        self._events: list[tuple[int, int, Actor | None, Callable[[], object]]] = []
        self._numbers = itertools.count()
        self._streams: dict[str, random.Random] = {}
        self.actor: Actor | None = None
        """Whose event runs now; None: the simulation's own."""
        self.entered: Actor | None = None
        """Whose event loop asyncio takes for the running one."""

    @property
    def now(self) -> float:
        """Seconds since the start."""
        return self.now_ns / SECOND

    def random(self, purpose: str) -> random.Random:
        """The random numbers for one purpose. Leaving out a fault changes few other choices so."""
        if purpose not in self._streams:
            self._streams[purpose] = random.Random(f"{self.seed}/{purpose}")
        return self._streams[purpose]

    def after(self, seconds: float, call: Callable[[], object], actor: Actor | None = None) -> None:
        """Run `call` in `seconds`, unless `actor` is dead by then."""
        due = self.now_ns + round(seconds * SECOND) if seconds > 0 else self.now_ns
        heapq.heappush(self._events, (due, next(self._numbers), actor, call))

    def step(self) -> None:
        """Run the next event."""
        due, _, actor, call = heapq.heappop(self._events)
        if actor is not None and not actor.alive:
            return
        earliest = self.now_ns + _STEP
        self.now_ns = due if due > earliest else earliest
        self.steps += 1
        self.actor = actor
        if actor is not None:
            actor.enter()
        try:
            call()
        finally:
            self.actor = None

    def clear(self) -> None:
        """Drop all events."""
        self._events.clear()
