"""A running receiver reports what it waits for and why, and when the wait is over."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.testing.processes import CommandProcess, free_port
from support.queues.deployment import Deployment, make_deployment
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.long

CONNECTED = "connected"
WAITING = "nothing listens"


class Running:
    """A broker process, and bob, who receives from it."""

    def __init__(self, deployment: Deployment, directory: Path) -> None:
        self.deployment = deployment
        self.settings = {
            "CIPHERMQ_HOME": str(deployment.home),
            "XDG_CONFIG_HOME": str(directory / "config"),
            "CIPHERMQ_TLS__RELOAD_SECONDS": "0.1",
        }
        self.address = f"127.0.0.1:{free_port()}"
        self._directory = directory
        self.broker = self.start_broker()
        words = ["receive", "-i", "bob", "--raw", "--url", f"cmq://{self.address}"]
        self.bob = CommandProcess(
            "bob", words, log=directory / "bob.out", environment=self.settings
        )

    def start_broker(self) -> CommandProcess:
        """Start the broker, and wait until it is ready."""
        self.broker = CommandProcess(
            "server",
            ["server", "--config", str(self.deployment.config)],
            log=self._directory / "server.out",
            environment=self.settings | {"CIPHERMQ_SERVER__ADDRESS": self.address},
        )
        self.broker.wait_for("ciphermq ready on")
        return self.broker

    def send(self, text: str) -> None:
        """Send as alice, and wait until bob has printed it."""
        (self._directory / "in").write_text(f"{text}\n")
        words = ["send", "bob", str(self._directory / "in"), "-i", "alice"]
        deadline = time.monotonic() + TIMEOUT
        while run([*words, "--url", f"cmq://{self.address}"]) != 0:  # until bob has his key there
            assert time.monotonic() < deadline
            time.sleep(0.1)
        self.bob.wait_for(text)


@pytest.fixture
def running(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Running]:
    deployment = make_deployment(tmp_path, ["alice", "bob"])
    monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
    for name in ("CIPHERMQ_IDENTITY", "CIPHERMQ_PASSPHRASE", "CIPHERMQ_URL"):
        monkeypatch.delenv(name, raising=False)
    running = Running(deployment, tmp_path)
    yield running
    running.bob.kill()
    running.broker.kill()


def test_a_receiver_waits_for_a_broker_that_was_stopped(running: Running) -> None:
    running.send("first")
    running.broker.stop()
    running.bob.wait_for(WAITING)
    running.start_broker()
    running.bob.wait_for(CONNECTED)
    running.send("second")
    assert running.bob.output.count(WAITING) == running.bob.output.count(CONNECTED) == 1
    assert running.bob.stop() == 0


def test_a_receiver_waits_for_a_new_key_after_a_revocation(running: Running) -> None:
    running.send("first")
    assert run(["ca", "revoke", "bob"]) == 0
    found = running.bob.wait_for(r"ciphermq: .*revoked.*\n")
    assert "`ciphermq identity renew bob --new-key`" in found[0]
    # The broker refuses bob again, and bob prints the reason only once.
    before = running.broker.output.count("revoked")
    until(lambda: running.broker.output.count("revoked") >= before + 2, "two more refusals")
    assert running.bob.output.count("revoked") == 1
    assert run(["identity", "renew", "bob", "--new-key"]) == 0
    running.bob.wait_for(CONNECTED)
    assert running.bob.stop() == 0
