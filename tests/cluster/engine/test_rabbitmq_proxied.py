"""The engine behind the AMQP proxy, which moves its virtual host to another cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions, RabbitEngine
from ciphermq.protocol.topology import QueueSpec
from support.queues.engine_kit import batch, consume, publish, publish_at_last, receive
from support.rabbit.rabbitmq import Node
from support.waiting import until_async

if TYPE_CHECKING:
    from support.rabbit.moving import Site

pytestmark = [pytest.mark.needs("proxy"), pytest.mark.extended]


@pytest.fixture
def site(blue: Node, green: Node, tmp_path: Path) -> Iterator[Site]:
    from support.rabbit.moving import Site
    from support.rabbit.proxy import Proxy

    with Proxy() as proxy, blue.vhost() as vhost:
        proxy.farm("blue", blue)
        proxy.farm("green", green)
        made = Site(proxy, proxy.listen(), vhost, green, tmp_path / "state")
        yield made
        made.close()


async def test_the_engines_virtual_host_moves_while_clients_work(
    site: Site, topology: PostgresTopology
) -> None:
    where = (("127.0.0.1", site.port),)
    engine = RabbitEngine(ClusterOptions(where, site.vhost, site.user, site._password), topology)
    await engine.start()
    try:
        for name in ("q", "waiting", "later"):
            await engine.declare_queue(QueueSpec(name))
        waiting, delayed = [batch("waiting") for _ in range(50)], now_ms() + 8000
        await publish(engine, *waiting, late := batch("later", due_ms=delayed))
        _, consumer = await consume(engine, credit=1_000_000)
        consumer.on_delivery = lambda each: engine.ack(consumer, each.tag, None)

        moving, sent = asyncio.ensure_future(site.move_as_process("--to", "green")), []
        while not moving.done():
            await publish_at_last(engine, each := batch())
            sent.append(each.header.batch_id)
            await asyncio.sleep(0.01)
        await moving
        assert site.farm == "green"

        await until_async(lambda: len(set(consumer.ids())) == len(sent), "all of them")
        assert list(dict.fromkeys(consumer.ids())) == sent
        got = await receive(engine, len(waiting), "waiting")
        assert got.ids() == [each.header.batch_id for each in waiting]
        assert (await receive(engine, 1, "later")).ids()[0] == late.header.batch_id
    finally:
        await engine.stop()
