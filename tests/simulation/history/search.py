"""Runs seeds until one finds a fault.

The product is imported only in child processes, each of which has one fault or none.
"""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

from simulation.history.edits import PastFault


class Finding(NamedTuple):
    """The first promise that a seed has broken."""

    seed: int
    promise: str
    how: str


def find(fault: PastFault, seeds: range) -> Finding | None:
    """The first seed that fails with the fault, and passes without it."""
    while (found := _in_new_process(fault, seeds)) is not None:
        if _in_new_process(None, range(found.seed, found.seed + 1)) is None:
            return found
        print(f"seed {found.seed} fails without {fault.name} too, and doesn't count", flush=True)
        seeds = range(found.seed + 1, seeds.stop)
    return None


def _in_new_process(fault: PastFault | None, seeds: range) -> Finding | None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(_first_failure, fault, seeds).result()


def _first_failure(fault: PastFault | None, seeds: range) -> Finding | None:
    if fault is not None:
        fault.put_back()
    from simulation.plan import plan_of
    from simulation.run import run

    for seed in seeds:
        if violations := run(plan_of(seed)).violations:
            return Finding(seed, violations[0].promise, violations[0].how)
    return None
