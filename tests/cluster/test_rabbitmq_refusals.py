"""What the engine on RabbitMQ refuses, and what it says then."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiormq
import pytest
from test_rabbitmq_killed_node import nodes

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions, RabbitEngine
from ciphermq.cluster.engine.declarations import arguments
from ciphermq.errors import PreconditionFailed, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.testing.processes import TemporaryDeployment, free_port
from ciphermq.testing.rabbitmq import USER, RabbitNode
from support.engine_kit import batch, consume, publish, until
from support.rabbitmq import Vhost
from support.rabbitmq_kit import blue, options, postgres, rabbitmq, rabbitmq_shared, topology, vhost

__all__ = ["blue", "nodes", "postgres", "rabbitmq", "rabbitmq_shared", "topology", "vhost"]

OTHER_ARGUMENTS: dict[str, str | int] = {
    "x-overflow": "drop-head",
    "x-delivery-limit": 20,
    "x-dead-letter-routing-key": "elsewhere",
    "x-dead-letter-strategy": "at-most-once",
    "x-message-ttl": 3_600_000,
    "x-max-length": 10,
    "x-expires": 3_600_000,
}
"""With each of them, a queue would drop messages that a server has confirmed."""


@asynccontextmanager
async def running(where: ClusterOptions, topology: PostgresTopology) -> AsyncIterator[RabbitEngine]:
    engine = RabbitEngine(where, topology)
    await engine.start()
    try:
        yield engine
    finally:
        await engine.stop()


async def test_a_quorum_queue_with_other_arguments_is_left_alone(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with aiormq.Connection(vhost.node.url(vhost.name)) as connection:
        channel = await connection.channel()
        for name, value in OTHER_ARGUMENTS.items():  # each queue is named as what differs
            theirs = arguments(QueueSpec(name)) | {name: value}
            await channel.queue_declare(name, durable=True, arguments=theirs)
            await channel.basic_publish(b"of another program", routing_key=name)
    async with running(options(vhost), topology) as engine:
        for name in OTHER_ARGUMENTS:
            said = f"queue '{name}' exists in RabbitMQ with other settings .* arg '{name}'"
            with pytest.raises(PreconditionFailed, match=said):
                await engine.declare_queue(QueueSpec(name))
        assert engine.queues() == []
    assert (await topology.read()).queues == []
    assert vhost.counts().items() >= dict.fromkeys(OTHER_ARGUMENTS, 1).items()


def test_a_server_on_rabbitmq_does_not_start_without_a_database(tmp_path: Path) -> None:
    with TemporaryDeployment(tmp_path / "stage", [], port=free_port()) as stage:
        config = stage.deployment.config
        section = f'kind = "rabbitmq"\naddresses = ["127.0.0.1:{free_port()}"]\npassword = "p"\n'
        config.write_text(config.read_text().replace("[engine]\n", f"[engine]\n{section}", 1))
        server = stage.start("server", "server", "--config", str(config))
        assert server.wait() != 0
        assert 'engine.kind = "rabbitmq" needs a [database]' in server.output
        assert "Traceback" not in server.output


@pytest.mark.long
@pytest.mark.crash
@pytest.mark.timeout(300)
async def test_nothing_is_confirmed_without_a_majority_and_nothing_is_lost(
    nodes: list[RabbitNode], topology: PostgresTopology
) -> None:
    patience, loop = 5.0, asyncio.get_running_loop()
    where = ClusterOptions(
        (("127.0.0.1", nodes[0].port),), user=USER, password=nodes[0].password, timeout=patience
    )
    before, doubtful, after = [batch() for _ in range(5)], batch(), batch()
    async with running(where, topology) as engine:
        await engine.declare_queue(QueueSpec("q"))
        await publish(engine, *before)
        for node in nodes[1:]:
            await asyncio.to_thread(node.kill)

        began = loop.time()
        said = "has not confirmed the batch within 5 s: most of the queue's nodes may be down"
        with pytest.raises(Unavailable, match=said):
            await publish(engine, doubtful)
        assert loop.time() - began > patience - 0.1

        for node in nodes[1:]:
            node.launch()
        for node in nodes[1:]:
            await asyncio.to_thread(node.wait_until_ready)
        async with asyncio.timeout(60):
            while True:  # as a client does, until the queue has a leader
                try:
                    await publish(engine, after)
                except Unavailable:
                    await asyncio.sleep(0.1)
                else:
                    break
        _, consumer = await consume(engine)
        await until(lambda: after.header.batch_id in consumer.ids(), "the last batch")
    # What was not confirmed may be stored all the same, also several times.
    got = [each for each in dict.fromkeys(consumer.ids()) if each != doubtful.header.batch_id]
    assert got == [each.header.batch_id for each in [*before, after]]
