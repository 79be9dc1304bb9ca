"""Simulate the queue under faults, for many seeds; or replay one of them."""

from __future__ import annotations

import argparse
import itertools
import secrets
import sys
from collections import Counter
from collections.abc import Iterable

from simulation.plan import Plan, plan_of
from simulation.run import Result, run
from simulation.shrink import needless_parts, parts_of, without


def main() -> int:
    """Return 1 if a promise was broken."""
    parser = argparse.ArgumentParser(prog="python -m simulation", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=_seeds, help="as in 0-99,250; by default from a random one until Ctrl-C")
    add("--replay", type=int, metavar="SEED", help="print the plan and the timeline of a seed")
    add("--frames", action="store_true", help="with --replay: the broker's frames too")
    add("--shrink", action="store_true", help="with --replay: first drop what the failure lacks")
    add("--without", default="", metavar="PARTS", help="with --replay: as in 0,3,delays")
    arguments = parser.parse_args()
    if arguments.replay is None:
        if arguments.frames or arguments.shrink or arguments.without:
            parser.error("--frames, --shrink and --without need --replay")
        return _search(arguments.seeds or itertools.count(secrets.randbelow(10**9)))
    plan = plan_of(arguments.replay)
    left_out = list(filter(None, arguments.without.split(",")))
    if unknown := [part for part in left_out if part not in parts_of(plan)]:
        parser.error(f"this seed has no {unknown[0]}, only {','.join(parts_of(plan))}")
    if arguments.shrink and (found := run(without(plan, left_out)).violations):
        left_out += needless_parts(without(plan, left_out), found[0].promise)
    return _replay(without(plan, left_out), left_out, frames=arguments.frames)


def _seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        if not (some := range(int(first), int(last or first) + 1)):
            raise ValueError(part)
        seeds += some
    return seeds


def _search(seeds: Iterable[int]) -> int:
    counts: Counter[str] = Counter()
    done = failed = 0
    try:
        for seed in seeds:
            result = run(plan_of(seed))
            _report(seed, result, [])
            counts += result.timeline.counts
            done += 1
            failed += bool(result.violations)
    except KeyboardInterrupt:
        pass
    for what, count in sorted(counts.items()):
        print(f"{count:9}  {what}")
    print(f"{done} seeds, {failed} failed")
    return int(bool(failed))


def _replay(plan: Plan, left_out: list[str], *, frames: bool) -> int:
    print(f"{'a hostile' if plan.hostile else 'an honest'} broker, {plan.settings}")
    print("features:", ", ".join(plan.features) or "none")
    print("faults:", ", ".join(f"{each.number} {each.kind}" for each in plan.faults) or "none")
    result = run(plan)
    for entry in result.timeline.entries:
        if frames or not entry.is_frame:
            print(entry)
    _report(plan.seed, result, left_out)
    return int(bool(result.violations))


def _report(seed: int, result: Result, left_out: list[str]) -> None:
    verdict = "FAILED" if result.violations else "ok"
    print(f"seed {seed} {verdict} events {result.timeline.digest()}", flush=True)
    for promise, how in result.violations:
        print(f"  {promise}: {how}")
    if result.violations:
        rest = f" --without {','.join(left_out)}" if left_out else ""
        print(f"  make simulate ARGS='--replay {seed}{rest}'", flush=True)


if __name__ == "__main__":
    sys.exit(main())
