"""Makes a failing run shorter, for as long as it fails in the same way.

Whatever is left out shifts all later events, so a failure that needs a race often goes away with
it. Each step is therefore tried in several variants, which have the same plan and other delays.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from simulation.checkers import Violation
from simulation.plan import Plan
from simulation.run import OPENSSL_EVERY
from simulation.workers import ENDS, WorkerPool

_VARIANT_STEP: Final = OPENSSL_EVERY * 10**12
"""Between the seeds of variants. They keep their kind of TLS."""
_VARIANTS: Final = (1, 4, 12)
"""How many variants a step gets, in the first pass and in the later ones."""
_SLOWER: Final = 5
_SHORTEST: Final = 0.2
"""Seconds of work below which a run gets no shorter, since programs need time to connect."""


@dataclass(frozen=True)
class Reduction:
    """What is left of a seed's plan."""

    without: tuple[str, ...] = ()
    """Features, actors, and the numbers of faults."""
    window: tuple[float, float] | None = None
    """The part of the workload that is kept, in seconds, with its faults and its share of the
    messages."""
    messages: int | None = None
    variant: int = 0

    def of(self, plan: Plan) -> Plan:
        """The reduced plan."""

        def kept(names: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(each for each in names if each not in self.without)

        start, end = self.window or (0, plan.seconds)
        return replace(
            plan,
            seed=plan.seed + self.variant * _VARIANT_STEP,
            seconds=end - start,
            messages=self.messages or max(1, round(plan.messages * (end - start) / plan.seconds)),
            senders=kept(plan.senders),
            receivers=kept(plan.receivers),
            features=kept(plan.features),
            faults=tuple(
                replace(each, at=each.at - start)
                for each in plan.faults
                if str(each.number) not in self.without and start <= each.at <= end
            ),
        )

    def options(self) -> list[str]:
        """The options of `--replay` that stand for it."""
        values = {
            "without": ",".join(self.without),
            "window": self.window and "{:g}-{:g}".format(*self.window),
            "messages": self.messages,
            "variant": self.variant,
        }
        return [f"--{name} {value}" for name, value in values.items() if value]


def parts_of(plan: Plan) -> list[str]:
    """What can be left out. Late faults come first: they can't change what was before."""
    actors = [name for kind in (plan.senders, plan.receivers) if len(kind) > 1 for name in kind]
    return [*(str(each.number) for each in reversed(plan.faults)), *plan.features, *actors]


def shrink(
    pool: WorkerPool, plan: Plan, reduction: Reduction, most_runs: int
) -> Iterator[Reduction]:
    """Yield ever smaller reductions of a plan that fails with `reduction`."""
    (first,) = pool.reports([reduction.of(plan)])
    if not first.violations:
        return
    if first.violations[0].promise != ENDS:
        # A step that takes much longer than the whole run has met another failure.
        pool.timeout = min(pool.timeout, _SLOWER * first.cpu_seconds)
    search = _Search(pool, plan, _kind(first.violations[0]), most_runs)
    for variants in _VARIANTS:
        before = None
        while before != reduction:
            before = reduction
            for smaller in search.sweep(before, variants):
                yield (reduction := smaller)


def _kind(violation: Violation) -> tuple[str, str]:
    """Its promise, and the class of its exception if it has one."""
    promise, how = violation
    unindented = [line for line in how.splitlines() if line[:1].strip()]
    return promise, unindented[-1].partition(":")[0] if "Traceback" in how else ""


class _Search:
    """Tries steps, each at most once."""

    def __init__(self, pool: WorkerPool, plan: Plan, kind: tuple[str, str], most_runs: int) -> None:
        self._pool = pool
        self._plan = plan
        self._kind = kind
        self._runs_left = most_runs
        self._tried: set[Plan] = set()

    def sweep(self, best: Reduction, variants: int) -> Iterator[Reduction]:
        """Try to drop parts, then time, then messages; yield each step that still fails."""
        for steps in (self._fewer_parts, self._shorter, self._fewer_messages):
            while found := self._first_failing(best, steps(best), variants):
                yield (best := found)

    def _first_failing(
        self, best: Reduction, steps: Iterator[Reduction], variants: int
    ) -> Reduction | None:
        return next(filter(None, (self._failing(best, each, variants) for each in steps)), None)

    def _fewer_parts(self, best: Reduction) -> Iterator[Reduction]:
        """Large steps come first: each that succeeds makes all later runs cheaper."""
        plan = best.of(self._plan)
        faults = [str(each.number) for each in plan.faults]
        middle = len(faults) // 2
        groups = [faults, plan.features, faults[middle:], faults[:middle]]
        for group in (*groups, *([part] for part in parts_of(plan))):
            if group:
                yield replace(best, without=(*best.without, *group))

    def _shorter(self, best: Reduction) -> Iterator[Reduction]:
        start, end = best.window or (0, self._plan.seconds)
        faults = len(best.of(self._plan).faults)
        for share in (0.5, 0.25):
            cut = (end - start) * share
            if end - start - cut >= _SHORTEST:
                for left, right in ((0, cut), (cut, 0), (cut / 2, cut / 2)):
                    step = replace(best, window=(round(start + left, 2), round(end - right, 2)))
                    if len(step.of(self._plan).faults) == faults:
                        yield step

    def _fewer_messages(self, best: Reduction) -> Iterator[Reduction]:
        now = best.of(self._plan).messages
        for count in sorted({1, now // 2, now * 3 // 4} - {0, now}):
            yield replace(best, messages=count)

    def _failing(self, best: Reduction, step: Reduction, variants: int) -> Reduction | None:
        """The first variant of `step` that fails in the same way."""
        if step.of(self._plan).adjusted() == best.of(self._plan).adjusted():
            return None  # a feature puts back what the step takes away
        numbers = dict.fromkeys([step.variant, *range(variants - 1)])
        steps = {(each := replace(step, variant=number)).of(self._plan): each for number in numbers}
        untried = (plan for plan in steps if plan not in self._tried)
        while plans := list(itertools.islice(untried, min(self._pool.jobs, self._runs_left))):
            self._runs_left -= len(plans)
            self._tried.update(plans)
            reports = {each.plan: each.violations for each in self._pool.reports(plans)}
            for plan in plans:
                if reports[plan] and _kind(reports[plan][0]) == self._kind:
                    return steps[plan]
        return None
