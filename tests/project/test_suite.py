"""What the other tests rely on: signals, released code, time limits, and checks for leftovers."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from support.machine.faketime import faketime_variables, needs_faketime
from support.released import environment
from support.sql.databases import Database
from support.sql.postgres import shared_postgres
from support.suite import leftovers
from support.suite.parts import TESTS
from support.suite.soak import SOAK
from support.suite.workers import slow_first
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

IGNORED = "import signal; print([n for n in (1, 2, 3) if signal.getsignal(n) is signal.SIG_IGN])"


@pytest.mark.long
def test_processes_of_a_suite_in_the_background_get_signals() -> None:
    suite = (
        f"import conftest, os, sys; os.execv(sys.executable, [sys.executable, '-c', {IGNORED!r}])"
    )
    shell = ["sh", "-c", 'trap "" HUP INT QUIT; exec "$@"', "sh", sys.executable, "-c", suite]
    assert subprocess.check_output(shell, cwd=Path(__file__).parents[1], text=True) == "[]\n"


@pytest.mark.long
@pytest.mark.skipif(SOAK, reason="a soak run forks no commands")
def test_a_forked_command_behaves_like_a_started_one(
    tmp_path: Path, fork_servers: dict[tuple[str, str], object]
) -> None:
    def outcome(*flags: str) -> tuple[int, bytes, bytes]:
        done = subprocess.run(
            [sys.executable, *flags, "-m", "ciphermq", "status"],
            cwd=tmp_path,
            env={**os.environ, "CIPHERMQ_IDENTITY": "./nobody"},
            capture_output=True,
            check=False,
        )
        return done.returncode, done.stdout, done.stderr

    forked = outcome()
    assert fork_servers
    assert b"nobody" in forked[2]
    assert forked == outcome("-B")  # an interpreter's flag needs a real start


@pytest.mark.parametrize("workers", [1, 4, 64])
def test_the_order_for_workers_keeps_every_test(
    request: pytest.FixtureRequest, workers: int
) -> None:
    items = request.session.items
    assert Counter(slow_first(items, workers)) == Counter(items)


def test_released_code_runs_instead_of_todays(previous_release: Path) -> None:
    program = "import ciphermq.errors as module; print(module.__file__)"
    found = subprocess.check_output(
        [sys.executable, "-c", program], env=environment(previous_release), text=True
    )
    assert Path(found.strip()).is_relative_to(previous_release)


def test_a_released_command_is_not_forked_from_todays_code(previous_release: Path) -> None:
    command = [sys.executable, "-m", "ciphermq", "--version"]
    released = subprocess.check_output(command, env=environment(previous_release))
    assert released != subprocess.check_output(command)


@pytest.mark.needs("cluster")
def test_an_id_is_the_same_in_a_whole_run_and_alone() -> None:
    file = "tests/client/outbox/test_receipts.py"
    root = Path(__file__).parents[2]

    def collected(*words: str) -> set[str]:
        command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *words]
        lines = subprocess.check_output(command, cwd=root, text=True).splitlines()
        return {line for line in lines if line.startswith(f"{file}::")}

    others = [path for path in root.glob("tests/**/test_*.py") if path != root / file]
    of_whole_run = collected("tests", *(f"--ignore={path}" for path in others))
    assert any("[cluster-" in name for name in of_whole_run)
    assert collected(file) == of_whole_run


def test_a_setting_that_is_left_on_the_shared_database_fails_its_own_test_alone(database) -> None:
    leftovers.run_due_checks()
    shared_postgres()
    database.execute(f"ALTER DATABASE {database.name} SET lock_timeout = '1s'")
    try:
        with pytest.raises(pytest.fail.Exception, match="the setting lock_timeout=1s"):
            leftovers.run_due_checks()
        shared_postgres()
        leftovers.run_due_checks()
    finally:
        database.execute(f"ALTER DATABASE {database.name} RESET lock_timeout")
        shared_postgres()


@pytest.fixture(scope="module")
def held_database():
    return Database.create(shared_postgres())


def test_a_server_that_a_modules_fixture_holds_is_checked_after_every_test(held_database) -> None:
    leftovers.run_due_checks()  # as after the module's first test
    held_database.execute(f"ALTER DATABASE {held_database.name} SET lock_timeout = '1s'")
    try:
        with pytest.raises(pytest.fail.Exception, match="the setting lock_timeout=1s"):
            leftovers.run_due_checks()
    finally:
        held_database.execute(f"ALTER DATABASE {held_database.name} RESET lock_timeout")


@needs_faketime
@pytest.mark.parametrize("days", [21, -21])
def test_a_process_with_a_faked_date_can_sleep(days, tmp_path):
    variables = faketime_variables(tmp_path) | {"FAKETIME": f"{days:+}d"}
    program = "import time; time.sleep(0.01); print(time.time())"
    said = subprocess.check_output([sys.executable, "-c", program], env=variables, timeout=TIMEOUT)
    assert round((float(said) - time.time()) / 86400) == days


def test_a_test_without_the_mark_cannot_fork_pytests_process():
    with pytest.raises(pytest.fail.Exception, match="`forks`"):
        os.fork()


FAULTY_TESTS = """
import os, signal, threading
import pytest, zmq
import ciphermq.sync
from ciphermq.testing import TemporaryBroker

kept = []

@pytest.fixture(scope="module")
def broker():
    with TemporaryBroker() as broker:
        yield broker

def test_thread():
    threading.Thread(target=threading.Event().wait, name="forgotten", daemon=True).start()

def test_socket():
    kept.append(zmq.Context.instance().socket(zmq.PAIR))

def test_client(broker):
    kept.append(ciphermq.sync.connect(broker.url, identity=broker.identity("shop")))

@pytest.mark.forks
@pytest.mark.parametrize("crashes", [False, True])
def test_crash(crashes, request):
    assert request.config.option.alone
    if crashes:
        os.kill(os.getpid(), signal.SIGSEGV)
"""


@pytest.mark.long
def test_a_stray_or_a_crash_fails_its_own_test_alone(tmp_path):
    (tmp_path / "test_faulty.py").write_text(FAULTY_TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p conftest -p no:django -rA\n")
    (tmp_path / "short_grace.py").write_text(
        "from support.suite import strays\nstrays._GRACE = 0.5"
    )
    variables = os.environ | {"PYTHONPATH": f"{TESTS}{os.pathsep}{tmp_path}"}
    command = [sys.executable, "-m", "pytest", "-p", "short_grace"]
    output = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    failed = re.findall(r"^(?:FAILED|ERROR) \S+::(\w+)", output.stdout, re.MULTILINE)
    assert sorted(failed) == ["test_client", "test_crash", "test_socket", "test_thread"], output
    for stray in ("the thread 'forgotten'", "a ZeroMQ socket", "the client 'shop'"):
        assert f"this test has left {stray}\n" in output.stdout
    assert re.search(r"Segmentation fault.*line \d+ in test_crash", output.stdout, re.DOTALL)


@pytest.mark.long
def test_one_variable_scales_every_time_limit(tmp_path):
    (tmp_path / "test_limits.py").write_text(
        "import pytest, signal\n"
        "from ciphermq.testing.processes import CommandProcess\n"
        "from support.waiting import TIMEOUT\n"
        "@pytest.mark.timeout(100)\n"
        "def test_limits(pytestconfig):\n"
        "    assert 100 < signal.getitimer(signal.ITIMER_REAL)[0] <= 700\n"
        "    assert pytestconfig.getini('faulthandler_timeout') == 7 * 600\n"
        "    assert CommandProcess.wait_for.__defaults__ == (TIMEOUT,) == (7 * 200,)\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "-o", "faulthandler_timeout=600"]
    variables = os.environ | {"PYTHONPATH": str(TESTS), "TIMEOUT_FACTOR": "7"}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True)
