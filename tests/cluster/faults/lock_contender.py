"""One contender of `lock_trial`: takes the lock at its node, and consumes while it has the lock.

It first waits up to ten seconds for the queue's other consumers to end. Then it has a single
consumer with a small, fixed prefetch, so that RabbitMQ requeues its messages in order.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Final

import aiormq
from aiormq.abc import AbstractChannel, DeliveredMessage

from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.nodes.node_connection import HEARTBEAT

QUEUE: Final = "numbers"
_PREFETCH: Final = 16
_WORK: Final = 0.01
_RETRY_DELAY: Final = 0.5
_POLLS: Final = 20
"""How often to count the other consumers. RabbitMQ goes on counting those of a lost node."""


async def _consume(channel: AbstractChannel, name: str) -> None:
    await channel.queue_declare("lock", exclusive=True, timeout=30)
    for _ in range(_POLLS):
        if not (others := (await channel.queue_declare(QUEUE, passive=True)).consumer_count):
            break
        await asyncio.sleep(_RETRY_DELAY)
    print(f"  {name} has the lock; RabbitMQ counts {others} other consumers", file=sys.stderr)
    delivered: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
    await channel.basic_qos(prefetch_count=_PREFETCH)
    await channel.basic_consume(QUEUE, delivered.put)
    while not channel.is_closed:
        await asyncio.sleep(_WORK)
        if not delivered.empty():
            message = delivered.get_nowait()
            print(f"{name} {int(message.body)}\n", end="", flush=True)
            await channel.basic_ack(message.delivery_tag or 0)


async def _attempt(name: str, url: str) -> None:
    with suppress(*FAILURES):
        async with aiormq.Connection(f"{url}?heartbeat={HEARTBEAT}") as connection:
            await _consume(await connection.channel(), name)


async def _contend(name: str, url: str) -> None:
    while True:
        # A task of its own, since aiormq ends the calls of a lost connection by cancelling them.
        await asyncio.wait([asyncio.create_task(_attempt(name, url))])
        await asyncio.sleep(_RETRY_DELAY)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(_contend(*sys.argv[1:]))
