"""Fixtures for a deployment and its connected clients. The importer provides `broker`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ciphermq import Client, connect
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.waiting import scaled

Join = Callable[..., Awaitable[Client]]


def set_timeouts(client: Client, **seconds: float) -> None:
    """Change a client's `request` or `send` timeout. A short one is only for calls that must fail:
    on a loaded machine, those that must succeed would miss it."""
    context = client._context
    context.timeouts = replace(context.timeouts, **seconds)
    if (connection := context.connection.current) is not None:
        connection._timeout = context.timeouts.request


@pytest.fixture(scope="session")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """The template that `deployment` copies."""
    return make_deployment(tmp_path_factory.mktemp("template"), ["alice", "bob"])


@pytest.fixture
def deployment(template: Deployment, tmp_path: Path) -> Deployment:
    """A deployment with alice, bob and the administrator. It is copied, which is faster."""
    return template.copy(tmp_path / "deployment")


@pytest.fixture
async def join(deployment: Deployment, broker: Broker) -> AsyncIterator[Join]:
    """``await join("alice")``: a client that is connected, until the end of the test."""
    async with AsyncExitStack() as stack:

        async def join(name: str, url: str | None = None, **options: Any) -> Client:
            options = {"close_timeout": scaled(5), **options}
            return await stack.enter_async_context(
                connect(url or broker.url, identity=deployment.load(name), **options)
            )

        yield join


@pytest.fixture
async def alice(join: Join) -> Client:
    """The usual sender."""
    return await join("alice")


@pytest.fixture
async def bob(join: Join) -> Client:
    """The usual receiver, whose key is registered and whose inbox queue exists."""
    client = await join("bob")
    await client.register_key()
    return client
