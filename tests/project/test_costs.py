"""`make check` chooses tests by the costs that `make costs` has recorded."""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support import stopwatch
from support.cost_table import Candidate, Cost, choose, format_table, parse, steadied
from support.parts import TESTS

# The suite's clock moves only when a test says so, so that each cost is exact.
CONFTEST = """
import pytest
from support import stopwatch

class Clock:
    now = 0.0

stopwatch.busy_seconds = lambda: Clock.now

@pytest.fixture(scope="session")
def spend():
    def spend(seconds):
        Clock.now += seconds
    return spend

@pytest.fixture(scope="session")
def node(spend):
    spend(15)
    yield
    spend(5)

@pytest.fixture(scope="module")
def template(spend):
    spend(2)

@pytest.fixture
def own(spend):
    spend(0.1)
    yield
    spend(0.1)
"""
CORE = """
import pytest
from support.stopwatch import shared_cost

def test_cheap(spend, own, template):
    spend(0.1)

def test_dear(spend):
    spend(60)

def test_with_a_server(spend):
    with shared_cost("server"):
        spend(9)
    spend(0.01)

@pytest.mark.parametrize(
    "seconds", [0.01, 0.03, pytest.param(4, marks=pytest.mark.needs("cluster"))]
)
def test_cases(request, spend, seconds):
    if seconds > 1:
        request.getfixturevalue("node")
    spend(seconds)

def test_skipped():
    pytest.skip()
"""
RECORDED = """\
node 20000
server 9000
tests/core/test_core.py 2000
 test_cases 20
 test_cases+cluster 4000 node
 test_cheap 300
 test_dear 60000
 test_with_a_server 10 server
tests/service/test_service.py 1
 test_only 7000
"""


class Suite:
    def __init__(self, root: Path) -> None:
        self.root, self.costs = root, root / "tests/costs.txt"
        self.write("pytest.ini", "[pytest]\nmarkers =\n needs\n slow\ntestpaths = tests\n")
        self.write("tests/conftest.py", CONFTEST)
        self.write("tests/core/test_core.py", CORE)
        self.write("tests/service/test_service.py", "def test_only(spend):\n    spend(7)\n")

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def run(self, *words: str) -> str:
        command = [sys.executable, "-m", "pytest", "-rp", "-p", "xdist", "-p", "support.costs"]
        environment = {name: each for name, each in os.environ.items() if "PYTEST" not in name}
        environment |= {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(
            [*command, *words], cwd=self.root, env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


def passed(output: str) -> set[str]:
    return set(re.findall(r"^PASSED \S+::test_(\S+)", output, re.MULTILINE))


@pytest.fixture
def suite(tmp_path: Path) -> Suite:
    return Suite(tmp_path)


@pytest.mark.parametrize("workers", [(), ("-n", "2", "--dist", "loadfile")], ids=["one", "xdist"])
def test_a_run_records_own_and_shared_costs_apart(suite: Suite, workers: tuple[str, ...]) -> None:
    suite.costs.write_text("tests/test_gone.py 1\n test_gone 5\n")
    suite.run("--record-costs", *workers)
    assert suite.costs.read_text().partition("\n")[2] == RECORDED


def test_a_run_of_one_file_keeps_the_other_costs(suite: Suite) -> None:
    suite.costs.write_text(RECORDED)
    suite.write("tests/core/test_new.py", "def test_new(spend, node):\n    spend(1)\n")
    suite.run("--record-costs", "tests/core/test_new.py")
    new = "tests/core/test_new.py 1\n test_new 1000 node\n"
    assert parse(suite.costs.read_text()) == parse(RECORDED + new)


def test_a_budget_runs_the_cheap_tests_each_area_and_all_new_tests(suite: Suite) -> None:
    suite.costs.write_text(RECORDED)
    suite.write("tests/core/test_new.py", "def test_new(spend):\n    spend(1000)\n")
    output = suite.run("--budget", "35", "-n", "2")
    assert passed(output) == {"cheap", "cases[0.01]", "cases[0.03]", "cases[4]", "only", "new"}
    assert "always run: 2" in output  # the skipped one too


def test_without_any_costs_a_budget_goes_by_marks(suite: Suite) -> None:
    suite.write("tests/core/test_slow.py", "import pytest\n@pytest.mark.slow\ndef test_slow(): ...")
    output = suite.run("--budget", "10")
    assert {"cheap", "only"} == passed(output) & {"cheap", "only", "slow"}
    assert "make costs" in output


@pytest.mark.parametrize("seed", range(20))
def test_a_choice_has_every_area_and_fills_the_budget(seed: int) -> None:
    chance, tests = random.Random(seed), []
    table = {"node": Cost(20_000)} | {f"{n}.py": Cost(chance.randrange(500)) for n in range(50)}
    for number in range(1000):
        file = chance.randrange(50)
        tests.append(Candidate(f"{file}.py::{number}", str(file % 7), chance.choice([1, 1, 9])))
        uses = ("node",) if file % 7 == 0 else ()
        table[tests[-1].key] = Cost(round(10 ** chance.uniform(0, 4)), uses)
    assert parse(format_table(table)) == table

    def total(keys: set[str]) -> float:
        shared = {name for key in keys for name in (key.partition("::")[0], *table[key].uses)}
        own = sum(table[test.key].ms * test.cases for test in tests if test.key in keys)
        return own + sum(table[name].ms for name in shared)

    chosen = choose(tests, table, 100_000)
    assert len({test.area for test in tests if test.key in chosen}) == 7
    assert total(chosen) <= 100_000
    cheapest_left = min(
        (each for each in tests if each.key not in chosen),
        key=lambda each: table[each.key].ms * each.cases,
    )
    assert total(chosen | {cheapest_left.key}) > 100_000


def test_noise_changes_no_line() -> None:
    before = {"a": Cost(200), "b": Cost(200), "c": Cost(2)}
    measured = {"a": Cost(280), "b": Cost(430), "c": Cost(9), "d": Cost(0.2)}
    assert steadied(measured, before) == before | {"b": Cost(400), "d": Cost(1)}


def test_a_line_from_a_failed_merge_is_named() -> None:
    with pytest.raises(ValueError, match=r"line 2 .*<<<"):
        parse("node 5\n<<<<<<< HEAD\n")


@pytest.mark.skipif(not Path("/proc/thread-self/schedstat").exists(), reason="Linux doesn't tell")
def test_the_clock_leaves_out_the_wait_for_a_core() -> None:
    # The same clock measures this test, and is read before a fixture would undo the patch.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stopwatch, "_monotonic", lambda: 10.0)
        patch.setattr(stopwatch, "_read", lambda *_: b"1000000000 3000000000 7\n")
        assert stopwatch.busy_seconds() == 7.0
