"""Adds up the reports of many seeds."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from simulation.workers import Report

_SHOWN_SEEDS: Final = 10


class SeedSummary:
    """What happened how often, which promises were broken, and what it all cost."""

    def __init__(self) -> None:
        self.seeds = self.failed = 0
        self._cpu_seconds = 0.0
        self._counts: Counter[str] = Counter()
        self._seeds_with: Counter[str] = Counter()
        self._cpu_with: defaultdict[str, float] = defaultdict(float)
        self._broken: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        """By promise, the length of each failed seed's timeline, and the seed."""

    def add(self, report: Report) -> None:
        """Count one seed."""
        self.seeds += 1
        self._cpu_seconds += report.cpu_seconds
        self._counts += report.counts
        for feature in report.plan.features:
            self._seeds_with[feature] += 1
            self._cpu_with[feature] += report.cpu_seconds
        self.failed += bool(report.violations)
        for promise, _ in report.violations:
            self._broken[promise].append((report.entries, report.plan.seed))

    def lines(self) -> Iterator[str]:
        """The summary, with the verdict last."""
        for what, count in sorted(self._counts.items()):
            yield f"{count:9}  {what}"
        for feature, count in sorted(self._seeds_with.items()):
            yield f"{count:9}  seeds with {feature}, {self._cpu_with[feature] / count:.2f} s each"
        for promise, runs in sorted(self._broken.items()):
            shortest = ",".join(str(seed) for _, seed in sorted(runs)[:_SHOWN_SEEDS])
            yield f"BROKEN {promise} in {len(runs)} of the seeds; the shortest first: {shortest}"
        mean = self._cpu_seconds / max(1, self.seeds)
        yield f"{self.seeds} seeds, {self.failed} failed, {mean:.2f} s of CPU time each"
