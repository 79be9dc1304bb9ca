"""A fixed set of seeds keeps every promise, and a seed replays.

Each simulation has a process of its own: it replaces the product's clocks and threads, which
threads that earlier tests have left would notice.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulation.plan import FAULT_KINDS, FEATURES, plan_of

SEEDS = (1, 4, 12, 20, 37, 665)
"""Together they have every fault, every feature and both kinds of broker. In 665 the journal
fails while publishes wait for it."""
REPLAYED = (4, 20)


def simulate(*arguments: str, hash_seed: int = 1) -> list[str]:
    """The lines that a simulation prints. It must succeed, with nothing on standard error."""
    done = subprocess.run(
        [sys.executable, "-m", "simulation", *arguments],
        env={
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[1]), *sys.path]),
            "PYTHONHASHSEED": str(hash_seed),
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout[-8000:]
    return done.stdout.splitlines()


def digests(lines: list[str]) -> dict[int, str]:
    return {int(line.split()[1]): line.split()[-1] for line in lines if line.startswith("seed ")}


def test_the_seeds_have_every_fault_and_feature() -> None:
    plans = [plan for plan in map(plan_of, SEEDS) if not plan.hostile]
    assert len(plans) < len(SEEDS)
    assert {fault.kind for plan in plans for fault in plan.faults} == set(FAULT_KINDS)
    assert {feature for plan in plans for feature in plan.features} == set(FEATURES)


@pytest.mark.slow
def test_the_seeds_keep_every_promise_and_replay() -> None:
    lines = simulate("--seeds", ",".join(map(str, SEEDS)))
    first = digests(lines)
    assert len(set(first.values())) == len(SEEDS)
    counts = {line[11:]: int(line[:9]) for line in lines if line.startswith(" ")}
    assert counts["handled"] > 500
    assert counts["engine: checkpoints"] > 0
    assert counts["engine: compaction_dropped_segments"] > 0
    assert {f"FAULT {kind}" for kind in FAULT_KINDS} <= counts.keys()

    # With other keys, other hashes of strings, and without the seeds that ran before.
    for seed in REPLAYED:
        timeline = simulate("--replay", str(seed), "--frames", hash_seed=2)
        assert digests(timeline) == {seed: first[seed]}
        assert any("PUBLISH from alice" in line for line in timeline)
