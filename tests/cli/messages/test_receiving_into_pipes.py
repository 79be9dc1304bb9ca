"""``ciphermq receive`` acks only what it has used: into a pipe, and with ``--exchange``."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ciphermq import sync
from ciphermq.cli.main import run
from cli.live import broker, deployment, receive
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT, until

pytestmark = [pytest.mark.extended, pytest.mark.posix]

__all__ = ["broker", "deployment"]

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def bob(broker: Broker, deployment: Deployment) -> Iterator[sync.Client]:
    with sync.connect(broker.url, identity=deployment.load("bob")) as client:
        client.update_queue("bob", max_tries=1)  # an attempt that counts would make a dead letter
        yield client


@pytest.fixture
def start(broker: Broker) -> Iterator[Start]:
    """Start ``ciphermq receive`` with an unbuffered pipe as its output."""
    with ExitStack() as stack:

        def start(*words: object) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "ciphermq", "receive", "-i", "bob", *map(str, words)]
            pipe = subprocess.PIPE
            process = stack.enter_context(subprocess.Popen(command, 0, stdout=pipe, stderr=pipe))
            stack.callback(process.kill)
            return process

        yield start


def fill(bob: sync.Client, count: int) -> list[str]:
    lines = [f"order {number}" for number in range(count)]
    bob.sender("bob").send_many(lines)
    return lines


def waiting(bob: sync.Client, tmp_path: Path) -> list[str]:
    assert receive("--to", tmp_path / "rest", "--raw") == 0
    assert all(row["name"] == "bob" or not row["messages_ready"] for row in bob.rows("queues"))
    return ["order" + each for each in (tmp_path / "rest").read_text().split("order")[1:]]


@pytest.mark.parametrize(
    ("count", "read", "options"),
    [(100, 10, ()), (100, 10, ("--count", 50)), (30_000, 10, ()), (30_000, 12_000, ())],
)
def test_what_a_departed_reader_has_not_used_stays_in_the_queue(
    bob: sync.Client, start: Start, tmp_path: Path, count: int, read: int, options: tuple[object]
) -> None:
    lines = fill(bob, count)
    process = start(*options)
    assert process.stdout
    assert process.stderr
    shown = [process.stdout.readline().decode().strip() for _ in range(read)]
    process.stdout.close()
    assert process.wait(TIMEOUT) == 1
    assert b"went back to the queue" in process.stderr.read()
    left = waiting(bob, tmp_path)
    assert shown == lines[:read]
    assert len(left) >= count - read
    assert left == lines[-len(left) :]


@pytest.mark.parametrize("options", [("--count", 9000), ("--wait", "1s", "--prefetch", 1)])
def test_a_reader_that_stays_gets_everything_once(
    broker: Broker, bob: sync.Client, start: Start, options: tuple[object]
) -> None:
    lines = fill(bob, 9000)
    process = start(*options)
    output, said = process.communicate(timeout=TIMEOUT)
    assert (process.returncode, said) == (0, b"")
    assert output.decode().splitlines() == lines
    assert broker.queue("bob") == (0, 0)


def test_a_running_receiver_acks_what_was_read_and_a_signal_returns_the_rest(
    broker: Broker, bob: sync.Client, start: Start
) -> None:
    process = start()
    assert process.stdout
    bob.sender("bob").send("read")
    assert process.stdout.readline() == b"read\n"
    until(lambda: broker.queue("bob") == (0, 0))
    bob.sender("bob").send("unread")
    assert os.read(process.stdout.fileno(), 1) == b"u"
    process.send_signal(signal.SIGTERM)
    assert process.wait(TIMEOUT) == 0
    assert broker.queue("bob") == (1, 0)


def test_a_reader_may_pause_for_longer_than_the_ack_timeout(
    broker: Broker, bob: sync.Client, start: Start
) -> None:
    bob.update_queue("bob", ack_timeout_ms=1000)
    lines = fill(bob, 3)
    process = start("--count", 3)
    assert process.stderr
    assert b"waiting until the pipe's reader" in process.stderr.readline()
    assert process.communicate(timeout=TIMEOUT)[0].decode().splitlines() == lines
    assert (process.returncode, broker.queue("bob")) == (0, (0, 0))
    assert all(not row["messages_ready"] for row in bob.rows("queues"))


def test_too_few_messages_are_still_an_error(bob: sync.Client, start: Start) -> None:
    fill(bob, 1)
    process = start("--count", 2, "--wait", "0.5s")
    assert b"of 2 messages came" in process.communicate(timeout=TIMEOUT)[1]
    assert process.returncode != 0


def test_a_queue_with_another_subscription_is_refused(
    bob: sync.Client, capsys: pytest.CaptureFixture[str]
) -> None:
    def subscribe(*keys: str, wait: str = "0") -> int:
        words = [word for key in keys for word in ("--key", key)]
        return run(["receive", "-i", "bob", "--exchange", "orders", *words, "--wait", wait])

    def patterns() -> list[str]:
        return [row["routing_key"] for row in bob.rows("bindings")]

    bob.declare_exchange("orders", "topic")
    assert subscribe("us.#") == 0
    assert subscribe("eu.#") == 3
    _, *remedy = shlex.split(capsys.readouterr().err.split("`")[-2])
    assert patterns() == ["us.#"]
    assert subscribe("eu.#", "us.#") == 0
    assert subscribe("eu.#", wait="1s") == 3
    assert run(remedy) == 0
    assert patterns() == ["eu.#"]
