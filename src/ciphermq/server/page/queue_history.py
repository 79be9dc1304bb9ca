"""Keeps the recent lengths and totals of each queue, for its charts and its rates.

A sample is stored only if the queue has changed, so an idle queue costs one sample.
"""

from __future__ import annotations

from array import array
from itertools import chain, islice, pairwise
from typing import Final

from ciphermq._common import limits
from ciphermq.protocol.payload import parse_queue
from ciphermq.server.engine.interface import Engine
from ciphermq.server.page.scanning import slices

MAX_QUEUES: Final = 10_000
"""Maximum queues whose lengths are always sampled for the web page's charts. Sampling that many
takes about 1 % of a core.
"""

MAX_OPENED: Final = 100
"""A broker with very many queues samples only some of them for its charts. An operator who opens
another queue's web page adds that queue. This is the most queues that are added in that way, and
the most recently opened ones are kept.
"""

MAX_SAMPLES: Final = 360_000
"""The most samples that are kept, for all queues together. That many take 20 MB, and cover an hour
for 1,000 busy queues. If more queues are busy, each has a shorter history.
"""

COLUMNS: Final = (
    "messages_ready",
    "messages_unacked",
    "messages_delayed",
    "received",
    "given",
    "acked",
)
"""The fields of `QueueInfo` that each sample contains. They follow the sample's first value, which
numbers the sampling interval (the step).
"""

_WIDTH: Final = 1 + len(COLUMNS)


class QueueHistory:
    """The recent lengths and totals of an engine's queues, sampled at equal intervals (steps)."""

    def __init__(self, engine: Engine, step: float) -> None:
        """Create the history. `step` is the number of seconds between two calls of `sample`."""
        self._engine = engine
        self._seconds = step
        self._step = 0
        """The number of the last sampling round that was completed."""
        self._samples: dict[str, array[int]] = {}
        self._opened: dict[str, None] = {}
        self._busy = 0

    def include(self, name: str) -> None:
        """Sample this queue from now on, however many queues there are."""
        self._opened.pop(name, None)
        self._opened[name] = None
        if len(self._opened) > MAX_OPENED:
            del self._opened[next(iter(self._opened))]

    async def sample(self) -> None:
        """Take the next sample of each queue, and forget deleted queues."""
        step = self._step + 1
        kept: dict[str, array[int]] = {}
        max_samples = max(2, MAX_SAMPLES // max(1, self._busy))
        names = (name for name in self._engine.queue_names() if parse_queue(name) is None)
        busy = 0
        async for some in slices(chain(islice(names, MAX_QUEUES), list(self._opened))):
            for name in some:
                if name in kept or (info := self._engine.queue(name)) is None:
                    continue
                samples = kept[name] = self._samples.get(name) or array("q")
                sample = array("q", [getattr(info, metric) for metric in COLUMNS])
                if samples[1 - _WIDTH :] != sample:
                    samples.append(step)
                    samples.extend(sample)
                _trim(samples, step - limits.HTTP_HISTORY, max_samples)
                busy += len(samples) > _WIDTH
        self._samples, self._step, self._busy = kept, step, busy

    def values(
        self, name: str, metric: str, steps: int = limits.HTTP_HISTORY
    ) -> list[float | None]:
        """Return a queue's known values of one metric in the last `steps` steps, oldest first."""
        samples, column = self._samples.get(name, array("q")), 1 + COLUMNS.index(metric)
        found: list[float | None] = []
        step, at = self._step, len(samples) - _WIDTH
        while at >= 0 and len(found) < steps:
            if samples[at] > step:
                at -= _WIDTH
            else:
                found.append(samples[at + column])
                step -= 1
        return found[::-1]

    def rates(self, name: str, metric: str, steps: int = limits.HTTP_HISTORY) -> list[float | None]:
        """Return by how much a total rose per second in each of the last `steps` steps."""
        totals = self.values(name, metric, steps + 1)
        # A total falls when its queue is deleted and declared again. Show that as a rate of 0.
        return [
            max(0, (after or 0) - (before or 0)) / self._seconds
            for before, after in pairwise(totals)
        ]

    def rate(self, name: str, metric: str) -> float | None:
        """Return a total's rate in the last step; None if it is not known yet."""
        return next(iter(self.rates(name, metric, 1)), None)


def _trim(samples: array[int], first_step: int, max_samples: int) -> None:
    """Drop the oldest samples beyond `max_samples`, and any that are too old for the charts.

    The charts begin at the sampling step `first_step`. The last sample at or before that step is
    kept, because a sample's values hold until the next sample.
    """
    at = max(0, len(samples) - max_samples * _WIDTH)
    while at + _WIDTH < len(samples) and samples[at + _WIDTH] <= first_step:
        at += _WIDTH
    del samples[:at]
