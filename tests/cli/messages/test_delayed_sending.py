"""``ciphermq send --delay`` and ``--at``, with a broker that is killed meanwhile."""

from __future__ import annotations

import time
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.testing.processes import CommandProcess, free_port
from cli.live import deployment
from support.queues.deployment import Deployment

pytestmark = pytest.mark.long

__all__ = ["deployment"]


def test_delayed_messages_arrive_when_due_after_a_broker_is_killed(
    deployment: Deployment,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    address = f"127.0.0.1:{free_port()}"
    monkeypatch.setenv("CIPHERMQ_URL", f"cmq://{address}")
    settings = {"CIPHERMQ_HOME": str(deployment.home), "CIPHERMQ_SERVER__ADDRESS": address}

    def start() -> CommandProcess:
        words = ["server", "--config", str(deployment.config)]
        broker = CommandProcess("server", words, log=tmp_path / "out", environment=settings)
        broker.wait_for("ciphermq ready on")
        return broker

    def send(text: str, *words: str) -> int:
        (tmp_path / "in").write_text(f"{text}\n")
        return run(["send", "bob", str(tmp_path / "in"), "-i", "alice", *words])

    broker = start()
    try:
        assert run(["keys", "renew", "--identity", "bob"]) == 0
        begun = time.monotonic()
        at = (datetime.now().astimezone() + timedelta(seconds=2)).replace(tzinfo=None)
        assert send("delayed", "--delay", "2s") == 0
        assert send("at a time", "--at", at.isoformat()) == 0
        assert send("tomorrow", "--delay", "1d") == 0
        assert send("at once") == 0
        assert send("never", "--delay", "5m", "--at", "2027-01-01T08:00") != 0
        assert send("never", "--delay", "5m", "--ttl", "60") != 0
        broker.kill()
        broker = start()
        capfd.readouterr()
        assert run(["receive", "-i", "bob", "--raw", "-n", "3"]) == 0
        assert time.monotonic() - begun >= 2
        assert sorted(capfd.readouterr().out.splitlines()) == ["at a time", "at once", "delayed"]
        assert run(["peek", "bob"]) == 0
        head, line = capfd.readouterr().out.splitlines()
        assert head.split()[-1] == "due"
        assert line.split()[-1].endswith("Z")
    finally:
        broker.kill()
