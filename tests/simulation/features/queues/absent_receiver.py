"""A receiver is away for a month, and its queue is purged. The sender retries what has failed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import ciphermq
from ciphermq._common.limits import DAY
from simulation.applications import Application, idle
from simulation.features import Feature
from simulation.ledger import Ledger
from simulation.plan import OUTBOX_SENDER, RECEIVERS, Plan
from simulation.promises import breach_of, with_an_honest_broker
from simulation.world import World

_RECEIVER: Final = RECEIVERS[0]


@dataclass
class Absence:
    """The ids and payloads of the messages for the receiver."""

    added: list[tuple[str, bytes]] = field(default_factory=list)
    effects: list[tuple[str, bytes]] = field(default_factory=list)
    has_left: bool = False
    is_back: bool = False
    has_purged: bool = False


class AbsentReceiver(Feature):
    share = 0.02
    broker = "honest"
    only_with = ()

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return replace(plan, senders=(), receivers=())

    def identities(self) -> Iterable[str]:
        return OUTBOX_SENDER, _RECEIVER

    def programs(self) -> Iterable[Application]:
        return RetryingSender(self.world), ReturningReceiver(self.world, _RECEIVER)

    async def operate(self) -> None:
        world, record = self.world, self.world.ledger.record(Absence)
        await asyncio.sleep(world.plan.seconds / 2)
        world.happened("days pass", "31")
        world.operator.machine.slept += 31 * DAY
        for program in world.programs.values():
            program.machine.slept += 31 * DAY
        await asyncio.sleep(world.plan.seconds / 4)
        record.is_back = True


class RetryingSender(Application):
    """Adds messages, and retries the failed ones until all have their receipts."""

    def __init__(self, world: World) -> None:
        super().__init__(world, OUTBOX_SENDER)
        attempts = self.choices.choice((1, 2, None))
        self._policy = ciphermq.Receipts(resend_after=0.1, max_attempts=attempts)
        self._finished = False

    def unfinished(self) -> str | None:
        return None if self._finished else "the Outbox has messages for the absent receiver"

    async def work(self) -> None:
        world, record = self.world, self.world.ledger.record(Absence)
        path, identity = world.directory / "absent.outbox", world.deployment.identity(self.name)
        pause = max(0.1, world.plan.seconds / 10)
        with ciphermq.Outbox(path, identity=identity, receipts=self._policy) as outbox:
            async with self.connected() as client, client.relay(outbox):
                while world.busy or outbox.promised or outbox.failed():
                    if world.busy and record.has_left:
                        count, made = self.choices.randint(1, 3), list[str]()
                        payloads = [self.choices.randbytes(8) for _ in range(count)]
                        outbox.add_many(payloads, to=_RECEIVER, message_ids=made)
                        record.added += zip(made, payloads, strict=True)
                    failed = [each for entry in outbox.failed() for each in entry.message_ids]
                    chosen = [each for each in failed if self.choices.random() < 0.7]
                    if record.is_back and (count := outbox.retry(*chosen)):
                        world.happened("retries failed messages", str(count))
                        # Retries at a fixed pace can overload a slow broker for ever, so that it
                        # confirms no receipt within the plan's shortest timeout.
                        if not world.busy:
                            pause = min(2 * pause, 10)
                    await asyncio.sleep(pause)
        self._finished = True
        await idle()


class ReturningReceiver(Application):
    """Registers its key, leaves, and comes back to an empty queue."""

    async def work(self) -> None:
        record = self.world.ledger.record(Absence)
        if not record.has_left:
            async with self.connected() as client:
                await client.register_key()
            record.has_left = True
        while not record.is_back:
            await asyncio.sleep(0.05)
        with ciphermq.Inbox(self.world.directory / "absent.inbox") as inbox:

            def handle(message: ciphermq.Message) -> None:
                with inbox.transaction(message):
                    pass
                record.effects.append((message.id, message.payload))

            async with self.connected() as client:
                if not record.has_purged:
                    await client.purge(_RECEIVER)
                    record.has_purged = True
                await client.receiver(inbox=inbox).run(handle)


@with_an_honest_broker
def a_message_outlasts_its_receivers_absence(ledger: Ledger) -> Iterator[str]:
    """A message has one effect, under the id that `add` returned, however often it has failed."""
    record = ledger.record(Absence)
    for message in sorted({*record.added, *record.effects}):
        if (count := record.effects.count(message)) != record.added.count(message):
            yield f"message {message[0]} had its effect {count} times"


@breach_of(a_message_outlasts_its_receivers_absence)
def _forgotten(ledger: Ledger) -> None:
    ledger.record(Absence).added.append(("id", b"payload"))
