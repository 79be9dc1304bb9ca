"""The simulation's command survives its seeds, ends cleanly, and shrinks a failure."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import signal
import sys
from pathlib import Path
from typing import Final

import pytest

from simulation import arguments
from simulation.command import digests, simulate, started
from simulation.plan import plan_of
from simulation.workers import ENDS

pytestmark = pytest.mark.extended

RUNS: Final = """
import os, resource, signal, threading
from simulation import features, workers
from simulation.checkers import Violation
from simulation.run import Result
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.scratch import scratch_directory
from simulation.timeline import Timeline

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
signal.signal(signal.SIGINT, signal.default_int_handler)

def run(plan):
    with scratch_directory() as directory:
        print("in", directory, os.getpid(), flush=True)
        while plan.seed == 1:
            pass
        if plan.seed == 2:
            os.kill(os.getpid(), signal.SIGSEGV)
        if plan.seed == 3:
            raise KeyError
        if plan.seed == 9:
            threading.Event().wait()
    broken = [Violation("a_promise", ",".join(plan.features))] if plan.seed in (4, 5) else []
    return Result(broken, Timeline(Scheduler(0)))

workers.run = run
"""
"""Replaces the runs: 1 spins, 2 crashes, 3 raises, 4 and 5 break a promise, 9 blocks."""

STALLS_FAIL: Final = """
from simulation.faults import FaultInjector

def stall(injector, _choices):
    injector._world.unexpected(LookupError("a stall"))

FaultInjector._stall = stall
"""


def assert_nothing_is_left(lines: list[str]) -> None:
    places = [line.split()[1:] for line in lines if line.startswith("in ")]
    assert places
    for directory, pid in places:
        assert not Path(directory).parent.exists()
        with pytest.raises(ProcessLookupError):
            os.kill(int(pid), 0)


@pytest.mark.long
def test_seeds_that_hang_or_crash_fail_and_the_others_run() -> None:
    lines = simulate(*("--seeds", "0-6", "--jobs", "1", "--timeout", "1"), status=1, first=RUNS)
    verdicts = [line.split()[2] for line in lines if line.startswith("seed ")]
    assert verdicts == ["ok", *["FAILED"] * 5, "ok"]
    text = "\n".join(lines)
    assert all(word in text for word in ("it hangs", "SIGSEGV", "KeyError"))
    assert len(re.findall(r'"<string>", line \d+,? in run', text)) == 3, "each has its stack"
    assert lines[-3].startswith("BROKEN a_promise in 2 ")
    assert lines[-2].startswith(f"BROKEN {ENDS} in 3 ")
    assert lines[-2].endswith(" 1,2,3")
    assert lines[-1].startswith("7 seeds, 5 failed, ")
    assert_nothing_is_left(lines)


@pytest.mark.long
def test_a_seed_that_is_blocked_fails() -> None:
    lines = simulate(
        *("--seeds", "9", "--timeout", "1"), status=1, first=RUNS + "workers._BLOCKED = 0"
    )
    assert f"  {ENDS}: it is blocked" in lines


@pytest.mark.long
def test_the_first_failure_ends_the_search_and_has_the_forced_feature() -> None:
    options = "--seeds", "0,5-", "--jobs", "1", "--first-failure", "--with", "delays"
    lines = simulate(*options, status=1, first=RUNS)
    assert list(digests(lines)) == [0, 5]
    assert any(line.startswith("  a_promise: ") and "delays" in line for line in lines)
    assert "  make simulate ARGS='--replay 5 --with delays'" in lines


@pytest.mark.long
def test_a_search_without_a_last_seed_ends_after_its_minutes() -> None:
    lines = simulate("--seeds", "10-", "--minutes", "0.001", "--jobs", "1", first=RUNS)
    seeds = list(digests(lines))
    assert seeds
    assert seeds == list(range(10, 10 + len(seeds)))


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_search_gives_its_summary_and_leaves_nothing(number: int) -> None:
    with started("--seeds", "0,9", "--jobs", "1", first=RUNS) as process:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(3)]
        (os.killpg if number == signal.SIGINT else os.kill)(process.pid, number)
        rest, errors = process.communicate()
    assert (process.returncode, errors) == (130, "")
    assert rest.startswith("1 seeds, 0 failed") or "\n1 seeds, 0 failed" in rest
    assert_nothing_is_left(lines)


@pytest.mark.long
@pytest.mark.slow
def test_shrinking_leaves_only_what_a_failure_needs_and_the_result_replays() -> None:
    plan = next(
        each
        for each in map(plan_of, itertools.count())
        if len(each.senders) == 2 and len(each.faults) > 2 and each.seconds <= 2
        if each.features and each.faults == each.adjusted().faults
        if [fault.kind for fault in each.faults].count("stall") == 1
    )
    number = next(fault.number for fault in plan.faults if fault.kind == "stall")
    options = "--replay", str(plan.seed), "--shrink", "--jobs", "1"
    lines = simulate(*options, status=1, first=STALLS_FAIL)
    assert lines[0].startswith("still fails with --without ")
    lines = [line for line in lines if not line.startswith("still fails ")]
    assert lines[1].startswith("workload: about 1 messages in 0.")
    assert len(lines[2].split(",")) == 2
    assert lines[3:5] == ["features: none", f"faults: {number} stall"]

    command = shlex.split(lines[-1])[-1].removeprefix("ARGS=").split()
    assert digests(simulate(*command, status=1, first=STALLS_FAIL)) == digests(lines)


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ("--seeds 9-3", "'9-3'"),
        ("--seeds 1,,2", "''"),
        ("--seeds=-4", "'-4'"),
        ("--jobs 0", "'0'"),
        ("--minutes nan", "'nan'"),
        ("--timeout 1e99", "'1e99'"),
        ("--with nothing", "no feature nothing"),
        ("--with groups,delays", "both delays and office"),
        ("--shrink", "--shrink needs --replay"),
        ("--replay 1 --seeds 2", "--seeds doesn't go with --replay"),
        ("--replay 1 --without 99", "can't lose 99"),
        ("--replay 1 --window 2-1", "'2-1'"),
        ("--replay 1 --window 0-9999", "--window ends after"),
    ],
)
def test_a_wrong_argument_is_named(
    given: str, named: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["simulation", *given.split()])
    with pytest.raises(SystemExit) as ended:
        arguments.parse()
    assert ended.value.code == 2
    assert named in capsys.readouterr().err.splitlines()[-1]
