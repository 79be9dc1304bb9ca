"""A server whose queues are in RabbitMQ is ready only while RabbitMQ takes its messages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.catalog import AtRestKey, SqliteCatalog
from ciphermq.server.server import Server
from ciphermq.server.settings.values import Address
from cluster.helpers.rabbitmq_kit import options
from support.queues.broker import Broker
from support.queues.deployment import make_deployment
from support.queues.engine_kit import batch, publish_at_last
from support.rabbit.rabbitmq import RabbitMQ
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


NODE = "blue"


async def test_the_server_is_not_ready_during_an_alarm_or_without_a_node(
    rabbitmq_alone: RabbitMQ,
    topology: PostgresTopology,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    http = {"http": {"address": Address("127.0.0.1", 0)}}
    settings = Broker(make_deployment(tmp_path), sections=http).settings
    settings.storage.directory.mkdir(parents=True, exist_ok=True)
    key = AtRestKey.load(settings.storage.at_rest_key_path)
    node = await asyncio.to_thread(rabbitmq_alone.start, NODE)

    async def until(status: int, words: str) -> None:
        async with (
            httpx.AsyncClient(base_url=page, timeout=TIMEOUT) as client,
            asyncio.timeout(TIMEOUT),
        ):
            while True:
                answer = await client.get("/health/ready")
                if answer.status_code == status and words in answer.text:
                    break
                await asyncio.sleep(0.1)
            for path in ("/metrics", "/view/queues", "/view/queue?name=q", "/view/exchanges"):
                assert (await client.get(path)).status_code == 200

    def alarm_lines() -> list[str]:
        return [each.message for each in caplog.records if "alarm" in each.message]

    with node.vhost() as vhost:
        engine = RabbitEngine(options(vhost), topology)
        server = Server(settings, engine, SqliteCatalog(settings.storage.catalog_path, key))
        await server.start()
        try:
            page = f"http://127.0.0.1:{server.web.where[1]}"
            await engine.declare_queue(QueueSpec("q"))
            await until(200, "ok")
            alarm = node.memory_alarm()
            await asyncio.to_thread(alarm.__enter__)
            publishing = asyncio.ensure_future(publish_at_last(engine, batch()))
            await until(503, "alarm")
            assert "has an alarm" in str(server.status()["warnings"])
            await until_async(alarm_lines)
            await asyncio.to_thread(alarm.__exit__, None, None, None)
            await publishing
            await until_async(lambda: "ended" in alarm_lines()[-1])
            start, _ = alarm_lines()
            assert "memory" in start
            await until(200, "ok")
            await asyncio.to_thread(rabbitmq_alone.kill, NODE)
            await until(503, str(node.port))
            await asyncio.to_thread(rabbitmq_alone.start, NODE)
            await until(200, "ok")
        finally:
            await server.stop()
