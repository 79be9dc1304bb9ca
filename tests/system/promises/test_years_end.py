"""Real processes pass the end of their first certificates, and work beside those of releases."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.identity import files
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from ciphermq.version import __version__
from support.machine.faketime import LIBRARY, needs_faketime
from support.waiting import TIMEOUT

pytestmark = pytest.mark.long

HOUR = 3600
DAY = 24 * HOUR


def enrol(stage: TemporaryDeployment) -> None:
    home = str(stage.deployment.home)
    assert run(["ca", "enrol", "--all", "--server", "--days", "30", "--home", home]) == 0


def wait_until(condition: Callable[[], object], *processes: CommandProcess) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        output = "\n".join(each.output for each in processes)
        assert all(each.running for each in processes), output
        assert time.monotonic() < deadline, output
        time.sleep(0.05)


def is_busy(process: CommandProcess) -> bool:
    """Whether one of its threads runs, or waits for a core or for the disk."""
    with suppress(OSError):  # a thread has just ended
        threads = Path(f"/proc/{process.pid}/task").glob("*/stat")
        return any(each.read_text().rpartition(") ")[2][0] in "RD" for each in threads)
    return True


@pytest.mark.slow
@pytest.mark.timeout(900)
@needs_faketime
def test_a_years_end_passes_without_a_restart(tmp_path: Path) -> None:
    clock, lines = tmp_path / "clock", tmp_path / "lines"
    clock.write_text("+0\n")
    os.mkfifo(lines)
    faked = {"LD_PRELOAD": LIBRARY, "FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_NO_CACHE": "1"}
    faked["NO_FAKE_STAT"] = "1"  # for the reason in `faketime_variables`
    with (
        TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port()) as stage,
        os.fdopen(os.open(lines, os.O_RDWR), "w") as pipe,
    ):
        enrol(stage)
        home = stage.deployment
        broker = stage.broker(faked)
        receiver = stage.start("bob", "receive", identity="bob", settings=faked)
        broker.wait_for("key registered", TIMEOUT)
        sender = stage.start("alice", "send", "bob", str(lines), identity="alice", settings=faked)
        running = broker, receiver, sender

        def jump(seconds: int) -> None:
            """All clocks jump, so all timers fire. A handshake that it cuts in two would make the
            clocks look wrong, so the broker must have been quiet, and no process only slow."""
            before = None
            while before != (before := broker.output):
                time.sleep(1.5)
                wait_until(lambda: not any(map(is_busy, running)), *running)
            (new := tmp_path / "new").write_text(f"+{seconds}\n")
            new.replace(clock)

        def passes(text: str) -> None:
            print(text, file=pipe, flush=True)
            wait_until(lambda: text in receiver.output, *running)

        def certificates() -> set[object]:
            own = [files.read_certificate(home.identity(name)) for name in ("alice", "bob")]
            return {*own, files.read_certificate(home.server, "server.crt")}

        def count(pattern: str) -> int:
            return len(re.findall(pattern, broker.output))

        def renew_on(day: int) -> None:
            former, asked = certificates(), count("is asked for.*(alice|bob)")
            jump(day * DAY)
            wait_until(lambda: count("is asked for.*(alice|bob)") >= asked + 2, *running)
            registered = count("key registered")
            timer = stage.start("timer", "ca", "renew", settings=faked)
            assert timer.wait(TIMEOUT) == 0, timer.output
            jump(day * DAY + 2 * HOUR)
            wait_until(lambda: former.isdisjoint(certificates()), *running)
            wait_until(lambda: count("key registered") > registered, *running)

        passes("on the first day")
        renew_on(340)
        renew_on(362)
        jump(372 * DAY)
        passes("a week after the year's end")
        assert all(each.running for each in running)


@pytest.mark.slow
def test_a_released_client_works_with_a_renewing_deployment(
    tmp_path: Path, previous_release: Path
) -> None:
    old = {"PYTHONPATH": str(previous_release)}
    with TemporaryDeployment(tmp_path / "stage", ["bob"], port=free_port()) as stage:
        enrol(stage)
        home = str(stage.deployment.home)
        stage.broker()
        assert run(["ca", "renew", "--home", home]) == 0
        stage.register("bob")
        version = stage.start("version", "--version", settings=old)
        assert version.wait_for(r"ciphermq (\S+)\n", TIMEOUT)[1] != __version__
        (text := tmp_path / "text").write_text("hello\n")
        sender = stage.start("sender", "send", "bob", str(text), identity="bob", settings=old)
        assert sender.wait(TIMEOUT) == 0, sender.output
        stage.start("receiver", "receive", identity="bob", settings=old).wait_for("hello", TIMEOUT)
