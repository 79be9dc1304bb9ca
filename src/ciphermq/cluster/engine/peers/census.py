"""Counts the servers that are alive, whatever their release, while a RabbitMQ node is down.

Every server consumes the queue `EXPIRED`. But RabbitMQ goes on counting the consumers of a lost
node until that node is back or has been removed, and AMQP can't list consumers.

RabbitMQ does leave a lost node's consumers out when it delivers, and serves the others in strict
rotation. So a census joins the consumers, and publishes numbered messages. If it gets every third
one, two other consumers are alive. Each message looks like an expired batch from a deleted queue,
which servers of all releases drop.

A consumer whose prefetch is full is left out too. So a census misses a server that is stuck with
dozens of expired batches.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import suppress
from typing import Any, Final

from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic

from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import EXPIRED
from ciphermq.cluster.engine.nodes.connections import FAILURES, ClusterConnection, close_channel
from ciphermq.cluster.engine.nodes.consumers import start_consumer
from ciphermq.cluster.engine.nodes.node_connection import READ_TIMEOUT
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.errors import Refused

_ROTATIONS: Final = 3
"""How many messages each consumer gets at least. Other messages can come between the census's own,
and disturb the rotation. That shows as uneven steps between the numbers.
"""
_SPARE_PREFETCH: Final = 32
"""How many really expired batches a census can hold. They are requeued when it ends."""
_TIMEOUT: Final = 1.5
_LIFETIME_MS: Final = 5000
"""How long a census's messages stay in the queue if nobody takes them."""
_NO_QUEUE: Final = "\x7f"
"""A name that no queue can have. A server knows that without asking PostgreSQL."""
_STATE: Final = messages.BatchState(id="f" * 32, sender="", messages=1, published_ms=0)


class ServerCensus:
    """Finds out how many of the consumers of the queue `EXPIRED` are alive."""

    def __init__(self, connection: ClusterConnection, publisher: ConfirmedPublisher) -> None:
        self._connection = connection
        self._publisher = publisher
        self._counting = asyncio.Lock()
        self._recent: dict[tuple[int, int], float] = {}
        """When each pair of RabbitMQ's count and a census's result was last found."""

    async def count(self, most: int) -> int | None:
        """Return the number of live consumers, or None if the census was disturbed.

        `most` is RabbitMQ's count of the queue's consumers.
        """
        async with self._counting:
            with suppress(Refused, *FAILURES):
                return self._highest(most, await self._count(_ROTATIONS * (most + 1)))
        return None

    def _highest(self, most: int, live: int) -> int:
        """Record a result, and return the highest recent one for the same count of consumers.

        Repeated censuses fill the prefetch of a frozen server, which then seems to be lost. So a
        consumer that was alive stays so until RabbitMQ's heartbeats would have ended it.
        """
        now = time.monotonic()
        self._recent = {key: at for key, at in self._recent.items() if now - at < READ_TIMEOUT}
        self._recent[most, live] = now
        return max(found for counted, found in self._recent if counted == most)

    async def _count(self, total: int) -> int:
        name = secrets.token_hex(8)
        numbers = {f"census.{name}.{number}": number for number in range(total)}
        arrived: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
        received: list[int] = []
        channel = await self._connection.channel()
        try:
            async with asyncio.timeout(_TIMEOUT):
                await channel.basic_qos(prefetch_count=total + _SPARE_PREFETCH)
                await start_consumer(channel, EXPIRED, arrived.put)
                await asyncio.gather(*map(self._publish, numbers))
                while (consumers := rotation_length(received, total)) is None:
                    message = await arrived.get()
                    if (
                        number := numbers.get(message.header.properties.message_id or "")
                    ) is not None:
                        received.append(number)
                        await channel.basic_ack(message.delivery_tag or 0, wait=False)
                return consumers - 1
        finally:
            await close_channel(channel)

    async def _publish(self, message_id: str) -> None:
        await self._publisher.publish(b"", _properties(message_id), exchange="", key=EXPIRED)


def rotation_length(received: list[int], total: int) -> int | None:
    """Return among how many consumers `total` numbered messages have rotated.

    `received` has the numbers that one consumer got. Return None unless they are exactly that
    consumer's share of an even rotation.
    """
    if len(received) < _ROTATIONS:
        return None
    first, step = received[0], received[1] - received[0]
    return step if first < step and received == list(range(first, total, step)) else None


def _properties(message_id: str) -> Basic.Properties:
    properties = messages.properties(_STATE, message_id, expires_in_ms=_LIFETIME_MS, copies=[])
    death: dict[str, Any] = {"x-death": [{"queue": _NO_QUEUE}]}
    properties.headers = (properties.headers or {}) | death
    return properties
