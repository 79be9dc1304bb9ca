"""What the simulated applications share. They use the public API only, as the guides teach it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import ciphermq
from ciphermq.errors import CipherMQError
from simulation.runtime.network import ADDRESS
from simulation.world import World


class Application:
    """A client's program through all its lives."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.settings = world.plan.settings
        self.choices = world.scheduler.random(f"workload of {name}")

    async def main(self) -> None:
        """One life. It ends at any of the product's errors, and the supervisor starts the next."""
        try:
            await self.work()
        except* CipherMQError as errors:
            error = errors.exceptions[0]
            self.world.timeline.note(f"gives up after {type(error).__name__}", str(error))

    async def work(self) -> None:
        """What the program does; by default nothing."""
        await idle()

    def unfinished(self) -> str | None:
        """What it still has to do, if anything."""
        return None

    def uses(self, feature: str, share: float = 1.0) -> bool:
        """Whether the plan has a feature, and it is to be used this time."""
        return feature in self.world.plan.features and self.choices.random() < share

    async def pause(self) -> None:
        """Wait until the next piece of work."""
        await asyncio.sleep(self.world.plan.seconds * self.choices.expovariate(25))

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[ciphermq.Client]:
        """A client of this identity."""
        async with ciphermq.connect(
            f"cmq://{ADDRESS[0]}:{ADDRESS[1]}",
            identity=self.world.deployment.identity(self.name),
            wait=math.inf,
            request_timeout=5,
            close_timeout=2,
            send_timeout=self.settings.send_timeout,
            send_window=self.settings.send_window,
            options=self.settings.link,
        ) as client:
            yield client


async def idle() -> None:
    """Wait for ever."""
    await asyncio.Event().wait()
