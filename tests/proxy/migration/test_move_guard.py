"""The consumers that keep queues which go with their last one."""

from __future__ import annotations

import asyncio
import gc
import socket
from typing import Any

import aiormq
import pytest

from ciphermq.errors import ConnectFailed
from ciphermq.proxy.migration import limits, methods
from ciphermq.proxy.migration.broker import MoveEnd, trust
from ciphermq.proxy.migration.idle_receiver import IdleReceiver
from ciphermq.proxy.migration.keep_alive import KeepAliveConsumers
from ciphermq.proxy.migration.queue_drain import Drained, MovedQueue, QueueDrain
from ciphermq.proxy.migration.record import Side
from proxy.helpers.draining import broker, links, read, ways
from support.rabbit.rabbitmq import Node, wait_until

pytestmark = pytest.mark.extended


async def test_a_refused_guard_leaves_no_unhandled_exception(blue: Node) -> None:
    """A queue that the guard can't keep alive is not a bug, so no traceback may be printed."""
    unseen: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
    with blue.vhost() as vhost:
        user = f"guard-{vhost.name}"
        blue.api("PUT", f"users/{user}", {"password": "pw", "tags": ""})
        rights = {"configure": "", "write": ".*", "read": ".*"}
        blue.api("PUT", f"permissions/{vhost.quoted}/{user}", rights)
        addresses = (("127.0.0.1", blue.port, False),)
        side = Side(kind="farm", name="blue", management="", user=user, addresses=addresses)
        guard = KeepAliveConsumers()
        try:
            await guard.watch(MoveEnd(side, "pw", trust(None)), vhost.name, ["brief"])
            await guard.close()
        finally:
            blue.api("DELETE", f"users/{user}")
    gc.collect()
    await asyncio.sleep(0)
    assert unseen == []


async def test_a_message_that_a_guard_was_given_is_moved_in_its_place(
    blue: Node, green: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RabbitMQ 4.3 has no consumer without credit, and max-queues allows no further queue."""
    monkeypatch.setattr(methods, "AmqpConsumeWithoutCredit", methods.AmqpConsume)
    with blue.vhost() as vhost, green.vhost() as there:
        for each in (vhost, there):
            body = {"durable": True, "auto_delete": True}
            each.node.api("PUT", f"queues/{each.quoted}/brief", body)
        blue.api("PUT", f"vhost-limits/{vhost.quoted}/max-queues", {"value": 1})
        connection = await aiormq.connect(blue.url(vhost.name))
        channel = await connection.channel(publisher_confirms=True)
        for number in range(20):
            await channel.basic_publish(b"%d" % number, routing_key="brief")
        guard = KeepAliveConsumers()
        assert await guard.watch(broker(vhost), vhost.name, ["brief"]) == []
        await connection.close()
        while not guard.holding:
            await asyncio.sleep(0.01)
        async with links(vhost, there) as (source, target):
            work = QueueDrain(source, target, help=ways(vhost, there, guard))
            await work.prepare()
            await work.run(MovedQueue("brief", exclusive=False, guards=1), Drained())
        await guard.close()
        wait_until(lambda: vhost.counts() == {})  # it goes a moment after its last consumer
        assert [int(each.body) for each in await read(there, "brief")] == list(range(20))


async def test_a_queue_whose_consumer_wants_to_be_the_only_one_is_named(blue: Node) -> None:
    with blue.vhost() as vhost:
        connection = await aiormq.connect(blue.url(vhost.name))
        channel = await connection.channel()
        await channel.queue_declare("alone", auto_delete=True)
        await channel.basic_consume("alone", lambda _: asyncio.sleep(0), exclusive=True)
        guard = KeepAliveConsumers()
        assert await guard.watch(broker(vhost), vhost.name, ["alone", "missing"]) == ["alone"]
        await guard.close()
        await connection.close()


async def test_a_node_that_never_answers_is_reported_with_the_timeout(monkeypatch) -> None:
    monkeypatch.setattr(limits, "MOVE_CONNECT_TIMEOUT", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        addresses = ((*silent.getsockname(), False),)
        side = Side(kind="farm", name="blue", management="", user="mover", addresses=addresses)
        async with MoveEnd(side, "pw", trust(None)) as end:
            with pytest.raises(ConnectFailed, match=r"0\.05 s"):
                await IdleReceiver.open(end, "shop", "orders")
