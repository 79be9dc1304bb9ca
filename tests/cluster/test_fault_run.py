"""Tests the fault runner itself: a few of its faults, and its reports."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from cluster.faults.kinds import KINDS
from cluster.faults.run import KindResult, Result, plan
from cluster.faults.steps import Step, read_steps
from support.rabbit.rabbitmq import require_rabbitmq
from support.sql.postgres import required_binaries
from support.suite.soak import sized
from support.waiting import scaled

pytestmark = pytest.mark.extended

TESTS = Path(__file__).parents[1]

# After a full disk, the runner may restart each node twice, and waits over a minute for each
# restart. The runner reports a cluster that doesn't recover, and this limit must not come first.
LONGEST_RUN = 1000


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "cluster.faults", *words],
        env={**os.environ, "PYTHONPATH": str(TESTS)},
        capture_output=True,
        text=True,
        check=False,
        timeout=scaled(LONGEST_RUN),
    )


@pytest.mark.slow
@pytest.mark.timeout(LONGEST_RUN + 20)
def test_nothing_is_lost_by_a_cut_network_a_full_disk_and_restarts(tmp_path: Path) -> None:
    require_rabbitmq()
    required_binaries()
    kinds = ["nodes-restarted", "replicas-ended"]
    if not os.geteuid():
        kinds = ["node-cut-off", *kinds, "disk-full"]
        # A full disk can damage a replica in a way that shows only when its node starts again. A
        # rolling restart would then wait for that replica, which no operator replaces here.
        assert [name for name, _ in islice(plan(1, kinds), len(kinds))][-1] == "disk-full"
    words = ["--kinds", ",".join(kinds), "--faults", str(len(kinds)), "--seed", "1"]
    # Most of the time goes into waiting for nodes, while the senders go on at this pace.
    words += sized(["--pause", "0.2"], soak=[])
    made = run(*words, "--logs", str(tmp_path / "logs"), "--json")
    assert made.returncode == 0, made.stderr
    found: dict[str, Any] = json.loads(made.stdout)
    assert found["faults"] == len(kinds)
    assert found["held"]
    assert found["received"] >= found["confirmed"] > 100


def test_the_steps_of_a_batch_are_found_among_a_servers_other_lines(tmp_path: Path) -> None:
    steps = [Step(1.5, "ab", "published to 'bob' at <127.0.0.1:5672>"), Step(2.0, "cd", "other")]
    log = tmp_path / "server.log"
    log.write_text("\n".join(["10:00:00 warning  batch ab", *(each.line() for each in steps)]))
    assert list(read_steps(log, {"ab"})) == steps[:1]


def test_a_seed_repeats_the_faults() -> None:
    def choices(seed: int) -> list[tuple[str, float]]:
        return [(name, rng.random()) for name, rng in islice(plan(seed, list(KINDS)), 60)]

    assert choices(1) == choices(1) != choices(2)
    assert {name for name, _ in choices(1)} == set(KINDS)


@pytest.mark.parametrize("fault", ["lost", "stuck", "shown_twice", "out_of_order"])
def test_any_broken_guarantee_fails_the_result(fault: str) -> None:
    def result(**faults: int) -> Result:
        return Result(1, {"node-killed": KindResult(faults=2)}, recovered=True, **faults)

    assert result().as_dict()["held"]
    assert not result(**{fault: 1}).as_dict()["held"]
    assert result().faults == 2


def test_a_wrong_kind_is_refused() -> None:
    made = run("--kinds", "node-killed,earthquake")
    assert made.returncode == 2
    assert "'earthquake'" in made.stderr
