"""The application that receives: it commits each message's effect with an Inbox."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

import ciphermq
from ciphermq.errors import AccessRefused, AlreadyDone, CipherMQError
from simulation.applications import Application
from simulation.ledger import Handled, reply_to
from simulation.plan import DIRECT_SENDER, EXCHANGE, GROUP, OUTBOX_SENDER, OWNER, REVOKED
from simulation.world import World


class InboxReceiver(Application):
    """Consumes its inbox queue, and the group's queue while it is a member."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._style = self.choices.choice(("handler", "loop"))
        self._work_time = self.choices.choice((0, 0.002, 0.05))
        self.last_active = 0.0
        """When it last started or was given a message."""

    async def work(self) -> None:
        self.last_active = self.world.scheduler.now
        path = self.world.directory / f"{self.name}.inbox"
        with ciphermq.Inbox(path, store_payloads=self.settings.store_payloads) as inbox:
            async with self.connected() as client, asyncio.TaskGroup() as tasks:
                tasks.create_task(self._consume(client, inbox, self.name))
                if self.uses("group"):
                    tasks.create_task(self._consume_as_member(client, inbox))
                while self.world.busy and self.uses("new-keys"):
                    await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds))
                    await client.rotate_key()
                    self.world.happened("made a new key")

    async def _consume_as_member(self, client: ciphermq.Client, inbox: ciphermq.Inbox) -> None:
        with suppress(AccessRefused):
            await self._consume(client, inbox, GROUP)

    async def _consume(self, client: ciphermq.Client, inbox: ciphermq.Inbox, queue: str) -> None:
        receiver = client.receiver(
            queue,
            inbox=inbox,
            prefetch=self.settings.prefetch,
            # A restart takes over from the former life. Otherwise there would be two consumers
            # until the broker notices that one is dead, and no order is promised for two.
            name="only",
            senders=[OUTBOX_SENDER, DIRECT_SENDER, OWNER, REVOKED],
            routes=[queue] if queue == GROUP else [queue, f"exchange:{EXCHANGE}"],
        )
        if self._style == "handler":
            await receiver.run(partial(self._handle, inbox))
        else:
            async with receiver:
                async for message in receiver:
                    await self._handle(inbox, message)

    async def _handle(self, inbox: ciphermq.Inbox, message: ciphermq.Message) -> None:
        world, payload = self.world, bytes(message.payload)
        self.last_active = world.scheduler.now
        sent = world.ledger.origin(payload)
        await asyncio.sleep(self._work_time * self.choices.random())
        if world.busy and sent is not None and self.uses("nacks", 0.1):
            sent.stream = None
            world.happened("nacks", str(sent))
            message.nack(delay=self.choices.choice((0, 0.5)))
            return
        with suppress(AlreadyDone):
            with inbox.transaction(message):
                pass  # no crash can come between the commit and the next statement
            headers = {k: v for k, v in message.headers.items() if k == "number"}
            world.ledger.handled.append(
                Handled(
                    self.name, message.queue, message.sender, payload, headers, world.scheduler.now
                )
            )
            world.timeline.counts["handled"] += 1
            world.timeline.note(f"handles {sent}")
        if message.wants_reply:
            with suppress(CipherMQError):
                await message.reply(reply_to(payload))
        await asyncio.sleep(self._work_time * self.choices.random())
        self.last_active = world.scheduler.now
