"""What the engine on RabbitMQ refuses, and what it says then."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import aiormq
import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.engine.declarations import arguments
from ciphermq.errors import (
    BadRequest,
    ClusterError,
    NotFound,
    PreconditionFailed,
    ResourceLimit,
    Unavailable,
    Unroutable,
)
from ciphermq.protocol.topology import ExchangeSpec, QueueSpec
from ciphermq.testing.processes import TemporaryDeployment, free_port
from cluster.helpers.rabbitmq_kit import options
from cluster.helpers.servers_kit import running
from support.machine.nowhere import NOWHERE, NOWHERE_PORT
from support.queues.engine_kit import batch, consume, fetch, publish
from support.rabbit.rabbitmq import RabbitMQ, Vhost
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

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


async def test_a_quorum_queue_with_other_arguments_is_left_alone(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with aiormq.Connection(vhost.node.url(vhost.name)) as connection:
        channel = await connection.channel()
        for name, value in OTHER_ARGUMENTS.items():  # each queue is named as what differs
            theirs = arguments(QueueSpec(name)) | {name: value}
            await channel.queue_declare(name, durable=True, arguments=theirs)
            await channel.basic_publish(b"of another program", routing_key=name)
    async with running(vhost, topology) as engine:
        for name in OTHER_ARGUMENTS:
            said = f"queue '{name}'.* arg '{name}'"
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
        assert "[database]" in server.output
        assert "Traceback" not in server.output


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"password": "wrong"}, "user.*password"),
        ({"vhost": "nowhere"}, "'nowhere'.*add_vhost"),
        ({"tls": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}, "engine.tls = false"),
        pytest.param({"nodes": (("127.0.0.1", NOWHERE_PORT),)}, f"{NOWHERE}: .*refused", id="down"),
    ],
)
async def test_the_start_says_what_is_wrong(
    vhost: Vhost, topology: PostgresTopology, changes: dict[str, object], reason: str
) -> None:
    with pytest.raises(ClusterError, match=reason):
        async with running(vhost, topology, **changes):
            pass


async def test_a_queue_of_another_kind_is_left_alone(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    connection = await aiormq.connect(vhost.node.url(vhost.name))
    channel = await connection.channel()
    await channel.queue_declare("q", durable=True)
    await channel.basic_publish(b"of another program", routing_key="q")
    async with running(vhost, topology) as found:
        with pytest.raises(PreconditionFailed, match=r"'q'.*inequivalent"):
            await found.declare_queue(QueueSpec("q"))
        assert found.queue("q") is None
    assert vhost.counts()["q"] == 1
    await connection.close()


async def test_a_message_of_another_program_is_set_aside(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        await found.declare_queue(QueueSpec("other"))
        connection = await aiormq.connect(vhost.node.url(vhost.name))
        channel = await connection.channel()
        properties = aiormq.spec.Basic.Properties(headers={"CC": ["other"]}, expiration="60000")
        await channel.basic_publish(b"not a batch", routing_key="q", properties=properties)
        await connection.close()
        _, consumer = await consume(found)
        sent = batch()
        await publish(found, sent)
        await until_async(lambda: bool(consumer.got), "the batch behind it")
        assert consumer.ids() == [sent.header.batch_id]
        await until_async(lambda: vhost.counts().get("ciphermq.foreign") == 1, "the other message")
        assert vhost.counts()["other"] == 1


async def test_names_of_the_servers_are_reserved(vhost: Vhost, topology: PostgresTopology) -> None:
    async with running(vhost, topology) as found:
        with pytest.raises(BadRequest, match=r"ciphermq\.expired"):
            await found.declare_queue(QueueSpec("ciphermq.expired"))
        with pytest.raises(BadRequest, match=r"ciphermq\.changes"):
            await found.declare_exchange(ExchangeSpec("ciphermq.changes"))
        with pytest.raises(NotFound):
            await fetch(found, "ciphermq.expired")
        with pytest.raises(Unroutable):
            await publish(found, batch("ciphermq.expired"))


async def test_an_alarm_and_a_batch_that_is_too_large_are_reported(
    rabbitmq_alone: RabbitMQ, topology: PostgresTopology
) -> None:
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        before = node.size_limit()
        node.set_size_limit(50_000)
        try:
            async with running(vhost, topology) as found:
                await found.declare_queue(QueueSpec("q"))
                large, small = found.publish(batch(size=60_000)), found.publish(batch())
                with pytest.raises(ResourceLimit, match=r"50000.*max_message_size"):
                    await large
                assert not (await small).duplicate
                with node.memory_alarm():
                    async with asyncio.timeout(TIMEOUT):  # queues can still be declared and emptied
                        await found.declare_queue(QueueSpec("p"))
                        owner = object()
                        (got,) = await found.fetch("q", client="r", owner=owner, messages=1)
                        await found.ack(owner, got.tag, None)
                        found.release(owner)
                        await until_async(
                            lambda: not found._readers.of("q"), "the end of the reader"
                        )
                    first, second = batch(), batch()
                    with pytest.MonkeyPatch.context() as patch:
                        patch.setattr(found._publisher, "_timeout", 2.0)
                        # RabbitMQ may report the alarm only at a publish.
                        for each in first, second:
                            with pytest.raises(Unavailable, match="alarm"):
                                await found.publish(each)
                await publish(found, batch())
                got = await found.fetch("q", client="r", owner=owner, messages=4)
                assert second.header.batch_id not in [each.batch_id for each in got]
        finally:
            node.set_size_limit(before)


@pytest.mark.parametrize("lacking", ["configure", "write", "read"])
async def test_the_start_names_the_permissions_that_it_needs(
    vhost: Vhost, topology: PostgresTopology, lacking: str
) -> None:
    user = f"user-of-{vhost.name}"
    vhost.node.api("PUT", f"users/{user}", {"password": "secret", "tags": ""})
    permissions = {"configure": ".*", "write": ".*", "read": ".*", lacking: "^ciphermq"}
    vhost.node.api("PUT", f"permissions/{vhost.quoted}/{user}", permissions)
    with pytest.raises(ClusterError, match=f"rabbitmqctl set_permissions .*{user}"):
        await RabbitEngine(options(vhost, user=user, password="secret"), topology).start()
