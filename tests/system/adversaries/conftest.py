"""A real broker, honest clients, and `mallory`, who has a certificate of the same CA."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from ciphermq import Client, connect
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, make_deployment
from support.security.adversary_kit import Join
from support.security.softhsm import PIN, SoftHsm, make_softhsm


@pytest.fixture(scope="session")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """What `deployment` is a copy of."""
    return make_deployment(tmp_path_factory.mktemp("template"), ["alice", "bob", "mallory"])


@pytest.fixture
def deployment(template: Deployment, tmp_path: Path) -> Deployment:
    return template.copy(tmp_path / "deployment")


@pytest.fixture
async def broker(deployment: Deployment) -> AsyncIterator[Broker]:
    async with running_broker(deployment) as broker:
        yield broker


@pytest.fixture
async def join(deployment: Deployment, broker: Broker) -> AsyncIterator[Join]:
    """``await join("alice")``: a client that is connected until the end of the test."""
    async with AsyncExitStack() as stack:

        async def join(name: str, url: str | None = None, **options: Any) -> Client:
            options = {"close_timeout": 5.0, **options}
            return await stack.enter_async_context(
                connect(url or broker.url, identity=deployment.load(name), **options)
            )

        yield join


@pytest.fixture
async def alice(join: Join) -> Client:
    """The sender."""
    return await join("alice")


@pytest.fixture
async def bob(join: Join) -> Client:
    """The receiver, with an inbox."""
    client = await join("bob")
    await client.register_key()
    return client


@pytest.fixture
async def mallory(join: Join) -> Client:
    """The adversary's own client, with an inbox."""
    client = await join("mallory")
    await client.register_key()
    return client


@pytest.fixture
def hsm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SoftHsm:
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    return make_softhsm(tmp_path / "hsm", monkeypatch)
