"""The application that receives: it commits each message's effect with an Inbox."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

import ciphermq
from ciphermq.errors import AlreadyDone
from simulation.applications import Application
from simulation.ledger import Handled
from simulation.plan import EXCHANGE
from simulation.world import World

_QUIET: Final = 3.0
"""Seconds without work, after which an Inbox holds no stored messages."""


class InboxReceiver(Application):
    """Consumes its inbox queue, and the queues that features give it."""

    def __init__(self, world: World, name: str, identity: str | None = None) -> None:
        super().__init__(world, name, identity)
        self._style = self.choices.choice(("handler", "loop"))
        self._work_time = self.choices.choice((0, 0.002, 0.05))
        self._last_active = 0.0
        self.inbox: ciphermq.Inbox

    def unfinished(self) -> str | None:
        quiet = _QUIET if self.settings.store_payloads else 0.25
        if self.world.scheduler.now - self._last_active < quiet:
            return f"{self.name} is still working, or keeps restarting"
        return None

    async def work(self) -> None:
        self._last_active = self.world.scheduler.now
        path = self.world.directory / f"{self.identity}.inbox"
        with ciphermq.Inbox(path, store_payloads=self.settings.store_payloads) as self.inbox:
            async with self.with_features() as client:
                await self.consume(client, self.identity)

    async def consume(self, client: ciphermq.Client, queue: str) -> None:
        """Handle the messages of a queue, for as long as this life lasts."""
        options: dict[str, Any] = {
            "inbox": self.inbox,
            "prefetch": self.settings.prefetch,
            # A restart takes over from the former life. Otherwise there would be two consumers
            # until the broker notices that one is dead, and no order is promised for two.
            "name": "only",
            "senders": list(self.world.plan.senders),
            "routes": [queue, f"exchange:{EXCHANGE}"] if queue == self.identity else [queue],
        }
        for feature in self.world.features:
            feature.receiver_options(self, queue, options)
        receiver = client.receiver(queue, **options)
        if self._style == "handler":
            await receiver.run(self._handle)
        else:
            async with receiver:
                async for message in receiver:
                    await self._handle(message)

    async def _handle(self, message: ciphermq.Message) -> None:
        world, payload = self.world, bytes(message.payload)
        self._last_active = world.scheduler.now
        sent = world.ledger.origin(payload)
        await asyncio.sleep(self._work_time * self.choices.random())
        for feature in world.features:
            if await feature.handling(self, message, sent):
                return
        with suppress(AlreadyDone):
            with self.inbox.transaction(message):
                pass  # no crash can come between the commit and the next statement
            world.ledger.handled.append(Handled.of(self.identity, message, world.scheduler.now))
            world.timeline.counts["handled"] += 1
            world.timeline.note(f"handles {sent}")
        for feature in world.features:
            await feature.handled(self, message)
        await asyncio.sleep(self._work_time * self.choices.random())
        self._last_active = world.scheduler.now
