"""Runs seeds until one finds a fault.

Each fault gets a new process. That imports this module first, so the product must not be imported
at its top.
"""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from itertools import takewhile
from typing import NamedTuple

from simulation.history.edits import PastFault


class Finding(NamedTuple):
    """The first promise that a seed has broken."""

    seed: int
    promise: str
    how: str


def find(fault: PastFault, seeds: range, jobs: int, forced: list[str]) -> Finding | None:
    """The first seed that fails with the fault, and passes without it. `forced`: features."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), fault.put_back) as faulty:
        while (found := faulty.submit(_first_failure, seeds, jobs, forced).result()) is not None:
            if _first_failure(range(found.seed, found.seed + 1), 1, forced) is None:
                return found
            print(f"    seed {found.seed} fails without {fault.name} too", flush=True)
            seeds = range(found.seed + 1, seeds.stop)
    return None


def _first_failure(seeds: range, jobs: int, forced: list[str]) -> Finding | None:
    from simulation.plan import plan_of
    from simulation.workers import worker_pool

    found: list[Finding] = []
    with worker_pool(jobs) as pool:
        # Runs that have begun go on after a failure, since a lower seed may fail later.
        plans = (plan_of(seed, forced) for seed in takewhile(lambda _: not found, seeds))
        for report in pool.reports(plans):
            found.extend(Finding(report.plan.seed, *each) for each in report.violations[:1])
    return min(found, default=None)
