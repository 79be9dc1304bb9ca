"""What the simulated applications share. They use the public API only, as the guides teach it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import ciphermq
from ciphermq.errors import CipherMQError, InternalError, RemoteProtocolError, UsageError
from simulation.runtime.network import ADDRESS
from simulation.world import World

_MISTAKES: Final = (UsageError, RemoteProtocolError, InternalError)
"""Errors that no fault explains while client and broker are honest."""


class Application:
    """A client's program through all its lives."""

    def __init__(self, world: World, name: str, identity: str | None = None) -> None:
        """`name` is its machine's, and by default its identity's."""
        self.world = world
        self.name = name
        self.identity = identity or name
        self.settings = world.plan.settings
        self.choices = world.scheduler.random(f"workload of {name}")

    async def main(self) -> None:
        """One life. It ends at any of the product's errors, and the supervisor starts the next."""
        try:
            await self.work()
        except* CipherMQError as errors:
            error: BaseException = errors
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            if isinstance(error, _MISTAKES) and not self.world.plan.hostile:
                self.world.unexpected(error)
            self.world.ledger.fatal.append((self.name, error))
            self.world.happened(f"gives up after {type(error).__name__}", str(error))

    async def work(self) -> None:
        """What the program does; by default nothing."""
        await idle()

    def unfinished(self) -> str | None:
        """What it still has to do, if anything."""
        return None

    async def pause(self, messages: int = 1) -> None:
        """Wait for as long as so many messages take at the plan's rate."""
        plan = self.world.plan
        mean = messages * max(1, len(plan.senders)) * plan.seconds / plan.messages
        await asyncio.sleep(mean * min(3, self.choices.expovariate(1)))

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[ciphermq.Client]:
        """A client of this identity."""
        options: dict[str, Any] = {
            "url": f"cmq://{ADDRESS[0]}:{ADDRESS[1]}",
            "identity": self.world.deployment.identity(self.identity),
            "wait": math.inf,
            "request_timeout": 5,
            "close_timeout": 2,
            "send_timeout": self.settings.send_timeout,
            "send_window": self.settings.send_window,
            "options": self.settings.link,
        }
        for feature in self.world.features:
            feature.connect_options(self, options)
        async with ciphermq.connect(**options) as client:
            yield client

    @asynccontextmanager
    async def with_features(self) -> AsyncIterator[ciphermq.Client]:
        """A client that the features use too. Leaving the block waits for their work."""
        async with self.connected() as client, asyncio.TaskGroup() as tasks:
            for feature in self.world.features:
                tasks.create_task(feature.beside(self, client))
            yield client


async def idle() -> None:
    """Wait for ever."""
    await asyncio.Event().wait()
