"""A refusal of the engine on RabbitMQ says whether its batch may be stored all the same."""

from __future__ import annotations

import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.errors import QueueFull, Unavailable
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from cluster.helpers.servers_kit import running
from support.machine.lossy_proxy import LossyProxy
from support.queues.engine_kit import batch, publish, receive
from support.rabbit.rabbitmq import Vhost

pytestmark = pytest.mark.extended


async def test_a_batch_whose_confirm_is_lost_may_be_stored(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        LossyProxy(vhost.node.port) as proxy,
        running(vhost, topology, nodes=(("127.0.0.1", proxy.port),)) as engine,
    ):
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, batch())
        monkeypatch.setattr(engine._publisher, "_timeout", 0.5)
        proxy.answers = False
        with pytest.raises(Unavailable) as refused:
            await publish(engine, batch())
        assert refused.value.maybe_stored
        engine._writing.leave()
        proxy.answers = True


async def test_a_full_queue_is_a_certain_refusal_only_if_it_is_the_only_one(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as engine:
        await engine.declare_exchange(ExchangeSpec("all", ExchangeType.FANOUT))
        for spec in (QueueSpec("q"), QueueSpec("small", max_messages=1)):
            await engine.declare_queue(spec)
            await engine.bind(Binding("all", spec.name))
        await publish(engine, batch(exchange="all"))
        with pytest.raises(QueueFull) as refused:
            for _ in range(20):
                await publish(engine, batch("small"))
        assert not refused.value.maybe_stored
        with pytest.raises(QueueFull) as refused:
            await publish(engine, both := batch(exchange="all"))
        assert refused.value.maybe_stored
        assert both.header.batch_id in (await receive(engine, 2)).ids()
