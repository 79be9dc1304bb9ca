"""Makes a failing plan smaller, for as long as it breaks the same promise."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from simulation.plan import Plan
from simulation.run import run


def without(plan: Plan, parts: Collection[str]) -> Plan:
    """`plan` without some features, and without the faults with these numbers."""
    return replace(
        plan,
        features=tuple(each for each in plan.features if each not in parts),
        faults=tuple(each for each in plan.faults if str(each.number) not in parts),
    )


def parts_of(plan: Plan) -> list[str]:
    """What `without` can leave out. Late faults come first: they can't change what was before."""
    return [*(str(each.number) for each in reversed(plan.faults)), *plan.features]


def needless_parts(plan: Plan, promise: str) -> list[str]:
    """The parts without which `plan` still breaks `promise`. No single other one can go."""
    needless: list[str] = []
    while True:
        before = len(needless)
        for part in parts_of(without(plan, needless)):
            result = run(without(plan, [*needless, part]))
            if any(each.promise == promise for each in result.violations):
                needless.append(part)
        if len(needless) == before:
            return needless
