"""A sender and a receiver that are killed resume: nothing is lost or duplicated.

``tests/system/crash`` kills all three processes end to end. Here each command is killed by itself:
at the start, in the middle and near the end.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.testing.processes import CommandProcess
from cli.live import broker, deployment, receive
from cli.stored import run_json
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT

__all__ = ["broker", "deployment"]

pytestmark = pytest.mark.extended

LINES = b"".join(b"%d %s\r\n" % (number, b"x" * (number * 7 % 300)) for number in range(40_000))


def killed_when(process: CommandProcess, condition: Callable[[], bool]) -> bool:
    """Kill the process as soon as `condition` holds. Return False if it has ended first."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if not process.running:
            return False
        assert time.monotonic() < deadline, process.output
        time.sleep(0.001)
    process.kill()
    return True


def waiting(broker: Broker) -> int:
    """Messages in bob's inbox."""
    info = broker.engine.queue("bob")
    return info.messages_ready + info.messages_unacked if info is not None else 0


def test_a_killed_sender_resumes(
    deployment: Deployment, broker: Broker, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = tmp_path / "in"
    source.write_bytes(LINES)
    words = ["send", "bob", str(source), "--outbox", str(tmp_path / "outbox")]
    environment = {
        "CIPHERMQ_URL": broker.url,
        "CIPHERMQ_IDENTITY": str(deployment.identity("alice")),
    }
    kills = 0
    for most in (1, 8_000, 20_000, 36_000):
        process = CommandProcess("sender", words, log=tmp_path / "log", environment=environment)
        kills += killed_when(process, lambda most=most: waiting(broker) >= most)
    assert kills
    status, said = run_json(capsys, *words, "--identity", "alice")
    assert (status, said["messages"]) == (0, 40_000)
    assert waiting(broker) == 40_000
    received = tmp_path / "out"
    to = ["--raw", "--to", str(received), "--count", "40000"]
    assert run(["receive", *to, "--identity", "bob"]) == 0
    assert received.read_bytes() == LINES


def test_a_killed_receiver_resumes(deployment: Deployment, broker: Broker, tmp_path: Path) -> None:
    source, received = tmp_path / "in", tmp_path / "out"
    source.write_bytes(LINES)
    assert run(["send", "bob", str(source), "--identity", "alice"]) == 0
    words = ["receive", "--raw", "--to", str(received), "--inbox", str(tmp_path / "inbox")]
    environment = {
        "CIPHERMQ_URL": broker.url,
        "CIPHERMQ_IDENTITY": str(deployment.identity("bob")),
    }
    kills = 0
    for share in (0.0001, 0.3, 0.6, 0.95):
        size = int(len(LINES) * share)
        process = CommandProcess("receiver", words, log=tmp_path / "log", environment=environment)
        kills += killed_when(process, lambda size=size: grown(received, size))
    assert kills == 4
    assert receive(*words[1:]) == 0
    assert received.read_bytes() == LINES


def grown(path: Path, size: int) -> bool:
    return path.exists() and path.stat().st_size > size
