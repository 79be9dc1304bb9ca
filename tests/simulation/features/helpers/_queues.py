"""What the features share that manage queues and look into them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

import ciphermq
from ciphermq.errors import NotFound, TransportError, Unavailable
from ciphermq.protocol import bitmap
from simulation.applications import Application
from simulation.world import World


def as_receiver(world: World) -> AbstractAsyncContextManager[ciphermq.Client]:
    """A client of the first receiver's identity, which owns the features' queues."""
    return Application(world, world.plan.receivers[0]).connected()


@asynccontextmanager
async def connected_under_faults(world: World, name: str) -> AsyncIterator[ciphermq.Client]:
    """A client for `operate`, which no supervisor restarts when a handshake times out."""
    async with AsyncExitStack() as stack:
        application = Application(world, name)
        yield await until_answered(lambda: stack.enter_async_context(application.connected()))


def is_first_receiver(world: World, application: Application) -> bool:
    """Whether this is the application that consumes the features' queues."""
    return application.name in world.plan.receivers[:1]


async def until_answered[Result](call: Callable[[], Awaitable[Result]]) -> Result:
    """Repeat a request until the broker has answered it."""
    while True:
        try:
            return await call()
        except TransportError, Unavailable:
            await asyncio.sleep(0.1)


async def pause(world: World, times: float) -> bool:
    """Wait, so that the workload has about so many pauses; return whether it still goes on."""
    choices = world.scheduler.random("pauses of features")
    await asyncio.sleep(choices.uniform(0, 2 * world.plan.seconds / times))
    return world.busy


async def dead_letters(client: ciphermq.Client, queue: str) -> list[dict[str, Any]]:
    """What `peek` shows of a dead-letter queue, with the `indexes` of each batch's messages."""
    try:
        rows = await until_answered(lambda: client.peek(queue, 100))
    except NotFound:
        return []
    for row in rows:
        live = bitmap.decode(row["bitmap"], row["count"])
        row["indexes"] = [index for index in range(row["count"]) if live >> index & 1]
    return rows
