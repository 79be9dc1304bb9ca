"""aiormq logs nothing about the engine's connections, and everything about an application's."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from aiormq import Connection
from aiormq.exceptions import ChannelNotFoundEntity

from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.nodes.node_connection import NodeConnection
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


async def close_in_order(connection: Connection) -> None:
    channel = await connection.channel()
    with pytest.raises(ChannelNotFoundEntity):
        await channel.queue_declare("missing", passive=True)
    await connection.close()


async def cancel_a_call(connection: Connection) -> None:
    channel = await connection.channel()
    call = asyncio.ensure_future(channel.queue_declare(exclusive=True))
    for _ in range(3):  # enough turns of the loop to start the call, and too few for its answer
        await asyncio.sleep(0)
    call.cancel()
    await asyncio.wait([call])
    await connection.close()


async def lose_a_consumer(connection: Connection) -> None:
    channel, other = await connection.channel(), await connection.channel()
    queue = (await channel.queue_declare(exclusive=True)).queue
    await channel.basic_consume(queue, lambda _: None)
    await other.queue_delete(queue)
    await until_async(lambda: not channel.consumers)
    await connection.close()


async def lose_the_connection(connection: Connection) -> None:
    channel = await connection.channel()
    # RabbitMQ doesn't implement a prefetch size, and closes the whole connection.
    with suppress(*FAILURES):
        await channel.basic_qos(prefetch_size=1)
    await until_async(lambda: connection.is_closed)


@pytest.mark.parametrize(
    "event", [close_in_order, cancel_a_call, lose_a_consumer, lose_the_connection]
)
async def test_only_an_applications_connection_is_logged(
    vhost: Vhost, event: Callable[[Connection], Awaitable[None]], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "aiormq")
    url = vhost.node.url(vhost.name)

    async def records_of(connection: Connection) -> list[logging.LogRecord]:
        caplog.clear()
        await connection.connect()
        await event(connection)
        return [each for each in caplog.records if each.name.startswith("aiormq")]

    assert await records_of(NodeConnection(url, tls=None, name="test")) == []
    # The application uses the same task, which must not have stayed marked.
    logged = await records_of(Connection(url))
    assert logged
    assert event is close_in_order or max(each.levelno for each in logged) >= logging.WARNING
