"""Fixtures for tests of commands that talk to a broker: a running one, alice and bob."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import pytest

from ciphermq import Client, Receiver
from ciphermq.cli.main import run
from ciphermq.cli.messages import grouping
from support.machine.nowhere import NOWHERE
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.waiting import TIMEOUT

_TEMPLATES: dict[tuple[tuple[str, ...], int], Deployment] = {}
"""One deployment for each list of clients and port."""


def copied_deployment(
    factory: pytest.TempPathFactory, tmp_path: Path, *clients: str, port: int = 0
) -> Deployment:
    """Return a deployment of the test's own. A copy costs less than new keys."""
    if (clients, port) not in _TEMPLATES:
        _TEMPLATES[clients, port] = make_deployment(factory.mktemp("template"), clients, port=port)
    return _TEMPLATES[clients, port].copy(tmp_path / "deployment")


@pytest.fixture
def deployment(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Deployment:
    """A deployment with alice and bob, which commands find through the environment."""
    made = copied_deployment(tmp_path_factory, tmp_path, "alice", "bob")
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("CIPHERMQ_URL", f"cmq://{NOWHERE}")
    return made


@pytest.fixture
def broker(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> Iterator[Broker]:
    """A running broker; bob has registered his key."""
    with background_broker(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        assert run(["keys", "renew", "--identity", "bob"]) == 0
        yield broker


def send(*words: object) -> int:
    """``ciphermq send`` as alice."""
    return run(["send", *map(str, words), "--identity", "alice"])


def receive(
    *words: object,
    identity: str = "bob",
    until: Callable[[], bool] | None = None,
    wait: float = 0.02,
) -> int:
    """Run ``ciphermq receive --wait``, until its queue is empty or `until` holds.

    The idle timeout only starts then, so a slow delivery can't end the run early.
    """
    make_receiver, wait_unless_idle = Client.receiver, grouping._wait_unless_idle
    clients: list[Client] = []

    def note_client(client: Client, *arguments: Any, **options: Any) -> Receiver:
        clients.append(client)
        return make_receiver(client, *arguments, **options)

    async def may_end(receiver: Receiver) -> bool:
        if until is not None:
            return until()
        if not receiver.source.consuming:
            return False
        info = await clients[0].queue_info(receiver.source.queue)
        return not info["messages_ready"] + info["messages_unacked"]

    async def wait_then_idle(
        receiver: Receiver, tasks: Collection[asyncio.Task[object]], idle: float | None
    ) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not await may_end(receiver):
            done, _ = await asyncio.wait(tasks, timeout=0.02, return_when=asyncio.FIRST_COMPLETED)
            if done:
                return
            assert time.monotonic() < deadline, "the receiver never became idle"
        await wait_unless_idle(receiver, tasks, idle)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "receiver", note_client)
        patch.setattr(grouping, "_wait_unless_idle", wait_then_idle)
        return run(["receive", *map(str, words), "--identity", identity, "--wait", str(wait)])
