"""A node without memory: clients are blocked and unblocked, through the proxy as without it."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aio_pika
import pytest
from test_amqp_tools import command, installed, tool
from test_amqplib import HERE
from test_kombu import connection_to
from test_pika import connected

from proxy.helpers.direct_and_proxied import Endpoint, ProxiedNode
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import RabbitMQ, Vhost, wait_until
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

__all__ = ["installed"]


@pytest.fixture(scope="module")
def proxied_node(
    rabbitmq: RabbitMQ, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ProxiedNode]:
    """A proxy in front of the node whose alarm these tests raise."""
    with rabbitmq.alone() as nodes:
        node = nodes.start("blue")
    with Proxy() as proxy:
        yield ProxiedNode(proxy, node, tmp_path_factory.mktemp("app"))


def pika_blocked(endpoint: Endpoint, alarm: Any) -> list[str]:
    """Return pika's notifications while it publishes into an alarm, which ends after the first."""
    events: list[str] = []
    with connected(endpoint) as connection:
        connection.add_on_connection_blocked_callback(
            lambda _, method: events.append(f"blocked: {method.method.reason}")
        )
        connection.add_on_connection_unblocked_callback(lambda *_: events.append("unblocked"))
        channel = connection.channel()
        channel.queue_declare("own", exclusive=True)
        with alarm():
            channel.basic_publish("", "own", b"later")
            while not events:
                connection.process_data_events(time_limit=0.1)
        while len(events) < 2:
            connection.process_data_events(time_limit=0.1)
        channel.confirm_delivery()
        channel.basic_publish("", "own", b"now", mandatory=True)
        found = [channel.basic_get("own", auto_ack=True)[2] for _ in range(2)]
        events += [body.decode() for body in found]
    return events


@pytest.mark.parametrize("kind", ["plain", "tls"])
def test_pika_is_notified(proxied_node: ProxiedNode, rabbitmq_alone: RabbitMQ, kind: str) -> None:
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        endpoints = proxied_node.endpoints(kind, vhost.name)
        direct = pika_blocked(endpoints.direct, node.memory_alarm)
        assert direct == ["blocked: low on memory", "unblocked", "later", "now"]
        assert pika_blocked(endpoints.proxied, node.memory_alarm) == direct


async def test_a_confirm_waits_for_the_end_of_the_alarm(
    proxied_node: ProxiedNode, rabbitmq_alone: RabbitMQ
) -> None:
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        endpoint = proxied_node.endpoints("plain", vhost.name).proxied
        async with await aio_pika.connect(endpoint.url) as connection:
            channel = await connection.channel()
            queue = await channel.declare_queue("own", exclusive=True)
            with node.memory_alarm():
                message = aio_pika.Message(b"later")
                publish = channel.default_exchange.publish(message, queue.name)
                waiting = asyncio.create_task(publish)
                # The node reads nothing more of this connection, so it can't confirm.
                done, _ = await asyncio.wait([waiting], timeout=1)
                assert not done
            await waiting
            assert (await queue.get(no_ack=True)).body == b"later"


async def test_amqplib_is_notified(
    proxied_node: ProxiedNode, rabbitmq_alone: RabbitMQ, modules: Path
) -> None:
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        for endpoint in proxied_node.endpoints("plain", vhost.name):
            process = await asyncio.create_subprocess_exec(
                *("node", str(HERE / "client.mjs"), "blocked", endpoint.url),
                cwd=modules,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )
            assert process.stderr is not None
            with node.memory_alarm():
                assert await process.stderr.readline() == b"blocked\n"
            out, error = await process.communicate()
            assert process.returncode == 0, error
            assert json.loads(out) == {"events": ["low on memory"], "confirmed": True}


def kombu_blocked(endpoint: Endpoint, alarm: Any) -> list[str]:
    """Like `pika_blocked`, with kombu."""
    events: list[str] = []
    hooks = {"on_blocked": events.append, "on_unblocked": lambda: events.append("unblocked")}
    with connection_to(endpoint, transport_options=hooks) as connection:
        queue = connection.SimpleQueue("own")
        with alarm():
            queue.put("later")
            while not events:
                connection.drain_events(timeout=TIMEOUT)
        while len(events) < 2:
            connection.drain_events(timeout=TIMEOUT)
        queue.put("now")
        for _ in range(2):
            message = queue.get(timeout=TIMEOUT)
            events.append(message.payload)
            message.ack()
        queue.close()
    return events


@pytest.mark.parametrize("kind", ["plain", "tls"])
def test_kombu_is_notified(proxied_node: ProxiedNode, rabbitmq_alone: RabbitMQ, kind: str) -> None:
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        endpoints = proxied_node.endpoints(kind, vhost.name)
        direct = kombu_blocked(endpoints.direct, node.memory_alarm)
        # py-amqp ignores the node's own reason.
        assert direct == ["connection blocked, see broker logs", "unblocked", "later", "now"]
        assert kombu_blocked(endpoints.proxied, node.memory_alarm) == direct


def blocked(vhost: Vhost) -> bool:
    """Whether the node has stopped reading a connection of the vhost."""
    states = (
        "[S || [{vhost, V}, {state, S}] <- rabbit_networking:connection_info_all([vhost, state])"
    )
    return "blocked" in vhost.node.evaluate(f'{states}, V =:= <<"{vhost.name}">>]')


@pytest.mark.parametrize("kind", ["plain", "tls"])
def test_amqp_tools_wait(proxied_node: ProxiedNode, rabbitmq_alone: RabbitMQ, kind: str) -> None:
    """They do not ask for notifications; what they publish is taken when the alarm has ended."""
    node = rabbitmq_alone.start("blue")
    with node.vhost() as vhost:
        for endpoint in proxied_node.endpoints(kind, vhost.name):
            assert tool(endpoint, "declare-queue", "-q", "own")[0] == 0
            publish = command(endpoint, "publish", "-r", "own", "-b", "later")
            with node.memory_alarm():
                process = subprocess.Popen(publish, stderr=subprocess.PIPE)
                wait_until(lambda: blocked(vhost))
                # Its Close was not read: it can't have ended.
                assert process.poll() is None
            _, error = process.communicate(timeout=TIMEOUT)
            assert process.returncode == 0, error
            assert tool(endpoint, "get", "-q", "own") == (0, b"later", "")
