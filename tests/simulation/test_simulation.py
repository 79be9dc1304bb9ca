"""A fixed set of seeds keeps every promise, and a seed replays."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from functools import cache
from typing import Final

import pytest

from simulation import features
from simulation.command import digests, simulate
from simulation.plan import FAULT_KINDS, plan_of
from simulation.run import uses_openssl
from support.suite.soak import sized

pytestmark = pytest.mark.extended

FIRST_SEEDS: Final = 100
SHARES: Final = sized(1, soak=6)
"""The seeds are divided among so many tests, which can run at the same time."""


@cache
def first_with_each_feature() -> list[int]:
    first: dict[str, int] = {}
    for seed in range(10_000):
        first = dict.fromkeys(plan_of(seed).features, seed) | first
        if len(first) == len(features.available()):
            break
    return sorted(set(first.values()))


def traits(seed: int) -> set[object]:
    plan = plan_of(seed).adjusted()
    faults = {("fault", fault.kind) for fault in plan.faults}
    return {*plan.features, *faults, (plan.hostile, uses_openssl(seed))}


def covering(seeds: list[int]) -> list[int]:
    """A few of the seeds, which together have all their features, faults and kinds of broker."""
    missing = {seed: traits(seed) for seed in seeds}
    chosen = []
    while any(missing.values()):
        best, covered = max(missing.items(), key=lambda each: len(each[1]))
        chosen.append(best)
        missing = {seed: found - covered for seed, found in missing.items()}
    return sorted(chosen)


@cache
def fixed_seeds() -> list[int]:
    seeds = sorted({*range(FIRST_SEEDS), *first_with_each_feature()})
    return sized(covering(seeds), soak=seeds)


def replayed(seeds: list[int]) -> list[int]:
    """Three seeds: one with OpenSSL, one with a hostile broker, and the most varied other."""
    varied = sorted(seeds, key=lambda seed: -len(traits(seed)))
    real_tls = [seed for seed in varied if uses_openssl(seed)]
    hostile = [seed for seed in varied if plan_of(seed).adjusted().hostile]
    return sorted(list(dict.fromkeys([*real_tls[:1], *hostile[:1], *varied]))[:3])


def run_seeds(seeds: Iterable[int], hash_seed: int = 1) -> list[str]:
    return simulate("--seeds", ",".join(map(str, seeds)), "--jobs", "1", hash_seed=hash_seed)


def test_the_seeds_have_every_fault_and_feature_and_both_kinds_of_broker_and_tls() -> None:
    plans = [plan_of(seed).adjusted() for seed in fixed_seeds()]
    assert {fault.kind for plan in plans for fault in plan.faults} >= set(FAULT_KINDS)
    assert {name for plan in plans for name in plan.features} == set(features.available())
    kinds = {(plan.hostile, uses_openssl(plan.seed)) for plan in plans}
    assert kinds == set(itertools.product((False, True), repeat=2))


def test_a_forced_feature_is_in_every_seed() -> None:
    for name, seed in itertools.product(features.available(), range(10)):
        assert name in plan_of(seed, [name]).adjusted().features, seed


@pytest.mark.slow
@pytest.mark.parametrize("share", range(SHARES))
def test_the_seeds_keep_every_promise_and_replay(share: int) -> None:
    seeds = fixed_seeds()[share::SHARES]
    lines = run_seeds(seeds)
    assert list(digests(lines)) == seeds
    assert len(set(digests(lines).values())) == len(seeds)

    # A run in which nothing happens keeps every promise, too.
    rows = (re.fullmatch(r" *(\d+)  (.*)", line) for line in lines)
    counts = {row[2]: int(row[1]) for row in rows if row}
    assert counts["handled"] > 5 * len(seeds)
    assert counts["frames searched for plaintext"] > 20 * len(seeds)
    assert counts["engine: checkpoints"] > 0
    assert counts["engine: compaction_dropped_segments"] > 0
    assert sum(count for what, count in counts.items() if what.startswith("FAULT")) > len(seeds)

    def differing(first: list[str]) -> list[int]:
        """Replay the seeds with other keys and hashes, and each after other seeds."""
        chosen = sized(replayed(seeds), soak=seeds)
        one = digests(first)
        other = digests(run_seeds(reversed(chosen), hash_seed=2))
        return [seed for seed in chosen if one[seed] != other[seed]]

    # Ciphertext is really random. If a fault tears a single byte of it, that byte is right all the
    # same once in 256 runs, and the run takes another course. Any other cause shows again.
    suspects = differing(lines)
    for _ in range(2):
        suspects = suspects and [seed for seed in differing(run_seeds(seeds)) if seed in suspects]
    assert suspects == []


def test_a_replay_shows_the_events_of_its_seed() -> None:
    seed = next(
        plan.seed
        for plan in map(plan_of, itertools.count())
        if not plan.hostile and len(plan.features) < 3 and plan.adjusted().senders
    )
    timeline = simulate("--replay", str(seed), "--frames", hash_seed=2)
    assert digests(timeline) == digests(run_seeds([seed]))
    assert any(" PUBLISH from " in line for line in timeline)
    assert any(" handles message " in line for line in timeline)
