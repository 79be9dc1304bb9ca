"""Helpers for testing the parts of a move between two nodes: links, brokers and queue contents."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiormq

from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient
from ciphermq.proxy.migration.aside import open_temporary
from ciphermq.proxy.migration.broker import MoveEnd, trust
from ciphermq.proxy.migration.keep_alive import KeepAliveConsumers
from ciphermq.proxy.migration.moved_queue import ASIDE, DrainHelpers
from ciphermq.proxy.migration.record import Side
from support.rabbit.rabbitmq import Node, Vhost


def address(node: Node, user: str | None = None, password: str | None = None) -> AmqpAddress:
    return AmqpAddress("127.0.0.1", node.port, user or node.user, password or node.password)


@asynccontextmanager
async def channel_to(vhost: Vhost) -> AsyncIterator[aiormq.abc.AbstractChannel]:
    connection = await aiormq.connect(vhost.node.url(vhost.name))
    try:
        yield await connection.channel(publisher_confirms=True)
    finally:
        await connection.close()


async def read(vhost: Vhost, queue: str) -> list[Any]:
    """All messages of a queue, as a consumer gets them."""
    wanted = vhost.counts()[queue]
    found: list[Any] = []
    done = asyncio.Event()

    async def take(message: Any) -> None:
        found.append(message)
        if len(found) == wanted:
            done.set()

    async with channel_to(vhost) as channel:
        if wanted:
            await channel.basic_consume(queue, take, no_ack=True)
            await done.wait()
    return found


@asynccontextmanager
async def links(source: Vhost, target: Vhost) -> AsyncIterator[tuple[AmqpClient, AmqpClient]]:
    to = await AmqpClient.open(address(target.node), target.name)
    try:
        frm = await AmqpClient.open(address(source.node), source.name, frame_max=to.frame_max)
        try:
            yield frm, to
        finally:
            await frm.close()
    finally:
        await to.close()


def broker(vhost: Vhost) -> MoveEnd:
    node = vhost.node
    addresses = (("127.0.0.1", node.port, False),)
    side = Side(
        kind="farm",
        name=node.name,
        management=node.management_url,
        user=node.user,
        addresses=addresses,
    )
    return MoveEnd(side, node.password, trust(None))


def ways(source: Vhost, target: Vhost, guard: KeepAliveConsumers | None = None) -> DrainHelpers:
    """Return the helpers that a drain may need."""
    frm, to = broker(source), broker(target)
    return DrainHelpers(
        aside=lambda queue: open_temporary(frm, ASIDE, source.name, queue),
        holder=lambda: to.link(target.name),
        cut=to.cut,
        release=(guard or KeepAliveConsumers()).release,
    )
