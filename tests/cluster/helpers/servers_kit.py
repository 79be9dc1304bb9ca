"""Two engines on one virtual host and one catalog, and another program beside them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import aiormq
import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.errors import AfterRefusal, Unavailable
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import PublishRequest
from cluster.helpers.rabbitmq_kit import options
from support.rabbit.rabbitmq import Vhost
from support.waiting import TIMEOUT


@asynccontextmanager
async def running(
    vhost: Vhost,
    topology: PostgresTopology,
    /,
    *,
    clock: BrokerClock | None = None,
    **changes: object,
) -> AsyncIterator[RabbitEngine]:
    """Run an engine; `changes` replace its `ClusterOptions`."""
    engine = RabbitEngine(options(vhost, **changes), topology, clock=clock)
    await engine.start()
    try:
        yield engine
    finally:
        await engine.stop()


@pytest.fixture
async def first(vhost: Vhost, topology: PostgresTopology) -> AsyncIterator[RabbitEngine]:
    async with running(vhost, topology) as engine:
        yield engine


@pytest.fixture
async def second(vhost: Vhost, topology: PostgresTopology) -> AsyncIterator[RabbitEngine]:
    async with running(vhost, topology) as engine:
        yield engine


@pytest.fixture
async def operator(vhost: Vhost) -> AsyncIterator[aiormq.abc.AbstractChannel]:
    """A channel that changes RabbitMQ behind the servers' backs."""
    async with aiormq.Connection(vhost.node.url(vhost.name)) as connection:
        yield await connection.channel()


async def eventually(holds: Callable[[], bool | Awaitable[bool]]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not (found if isinstance(found := holds(), bool) else await found):
            await asyncio.sleep(0.02)


async def send(engine: RabbitEngine, request: PublishRequest) -> None:
    """Publish as a client does: retry after a temporary refusal."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            with suppress(Unavailable, AfterRefusal):
                await engine.publish(request)
                return
            await asyncio.sleep(0.02)


async def received(engine: RabbitEngine, queue: str, batches: int = 1) -> list[bytes]:
    """Fetch and acknowledge this many batches, and return their ids."""
    owner, ids = object(), []
    async with asyncio.timeout(TIMEOUT):
        while len(ids) < batches:
            with suppress(Unavailable):
                for each in await engine.fetch(queue, client="r", owner=owner, messages=1):
                    ids.append(each.batch_id)
                    await engine.ack(owner, each.tag, None)
            await asyncio.sleep(0.005)
    return ids
