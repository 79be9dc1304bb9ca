"""Updates of a queue that several servers share."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import msgspec
import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.errors import PreconditionFailed, QueueFull
from ciphermq.protocol.topology import QueueSpec
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_kit import batch, consume, publish
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


@pytest.fixture
async def servers(vhost: Vhost, topology: PostgresTopology) -> AsyncIterator[list[RabbitEngine]]:
    engines = [RabbitEngine(options(vhost), topology) for _ in range(2)]
    for engine in engines:
        await engine.start()
    yield engines
    for engine in engines:
        await engine.stop()


async def test_updates_at_two_servers_both_hold_and_end_no_consumer(
    servers: list[RabbitEngine], topology: PostgresTopology
) -> None:
    one, other = servers
    await one.declare_queue(declared := QueueSpec("q", max_messages=100))
    _, consumer = await consume(other)
    await asyncio.gather(
        one.update_queue("q", {"max_messages": 10}), other.update_queue("q", {"max_tries": 2})
    )
    spec = QueueSpec("q", max_messages=10, max_tries=2, declared=declared)
    await until_async(lambda: all(each.queue("q").spec == spec for each in servers), "both updates")
    await publish(one, batch())
    await until_async(lambda: len(consumer.got) == 1, "a delivery")
    assert consumer.ended == []
    # A released server reads the members that it knows, and so still finds the declared queue.
    row = await topology._pool.ask(
        lambda each: each.fetchval("SELECT settings FROM ciphermq_queues")
    )
    assert msgspec.convert(json.loads(row), QueueSpec) == declared


@pytest.mark.parametrize("changes", [{"max_messages": 101}, {"max_bytes": 2**21}, {"ttl_ms": 0}])
async def test_a_limit_above_that_in_rabbitmq_is_refused(
    servers: list[RabbitEngine], changes: dict[str, int]
) -> None:
    one, _ = servers
    await one.declare_queue(spec := QueueSpec("q", max_messages=100, max_bytes=2**20, ttl_ms=9000))
    with pytest.raises(PreconditionFailed):
        await one.update_queue("q", changes)
    assert one.queue("q").spec == spec


async def test_a_limit_that_another_engine_has_raised_holds(servers: list[RabbitEngine]) -> None:
    one, _ = servers
    declared = QueueSpec("q", max_messages=1)
    await one._topology.adopt([QueueSpec("q", max_messages=5, declared=declared)], [], [])
    await publish(one, *(batch() for _ in range(5)))
    with pytest.raises(QueueFull):
        await publish(one, batch())
    await one.update_queue("q", {"max_messages": 1})
    await one.declare_queue(declared)
