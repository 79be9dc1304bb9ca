"""A client owns a group, sends to it, and removes a member on the way."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import ciphermq
from ciphermq.errors import AccessRefused
from ciphermq.protocol import envelope
from simulation.applications import Application, idle
from simulation.checkers import arrivals
from simulation.features import Feature
from simulation.ledger import Ledger
from simulation.plan import RECEIVERS, Plan
from simulation.promises import breach_of, with_any_broker
from simulation.receivers import InboxReceiver
from simulation.senders import SendingApplication

OWNER: Final = "erin"
GROUP: Final = f"{OWNER}/team"


@dataclass
class Removals:
    """What the removed member must not open."""

    keys: set[bytes] = field(default_factory=set)
    """The ids of the group's keys that the removed member has."""
    later: dict[int, str] = field(default_factory=dict)
    """By a message's number, the member whose removal was complete before it was sent."""


class Groups(Feature):
    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors(*RECEIVERS)

    def identities(self) -> Iterable[str]:
        return (OWNER,)

    async def set_up(self) -> None:
        async with Application(self.world, OWNER).connected() as client:
            await client.register_key()
            group = await client.groups.create(GROUP, RECEIVERS)
        self.world.ledger.record(Removals).keys.add(group.key_id)
        self.world.queues.append(GROUP)

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        if queue == GROUP:
            options["senders"] = [OWNER]

    def programs(self) -> Iterable[Application]:
        return (GroupOwner(self.world, OWNER),)

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        if isinstance(application, InboxReceiver):
            with suppress(AccessRefused):
                await application.consume(client, GROUP)


class GroupOwner(SendingApplication):
    """Sends to its group, and removes a member on the way."""

    _removing = _removed = False

    async def work(self) -> None:
        self.finished = False
        async with self.connected() as client:
            sender = client.sender(GROUP)
            while self.world.busy:
                if not self._removed and (self._removing or self.choices.random() < 0.2):
                    self._removing = True
                    await client.groups.remove(GROUP, RECEIVERS[-1])
                    self._removed = True
                    self.world.happened("removed a member")
                sent = self.new((GROUP,), None)
                if self._removed:
                    self.world.ledger.record(Removals).later[sent.number] = RECEIVERS[-1]
                await asyncio.wait([await self.post(sender, sent)])
                await self.pause()
        self.finished = True
        await idle()


@with_any_broker
def a_removed_member_opens_nothing_new(ledger: Ledger) -> Iterator[str]:
    """After a removal the owner seals to no key that the member has, which handles nothing new."""
    removals = ledger.record(Removals)
    later = {ledger.batch_ids.get(number): ledger.sent[number] for number in removals.later}
    for sealed in ledger.batches if later else ():
        header = envelope.parse(sealed).header
        if header.batch_id in later and header.receivers[0].key_id in removals.keys:
            yield f"{later[header.batch_id]} was sealed to a key that the removed member has"
    for sent, handled in arrivals(ledger, a_removed_member_opens_nothing_new):
        if handled.receiver == removals.later.get(sent.number):
            yield f"{sent} was handled by {handled.receiver}, which had been removed"


@breach_of(a_removed_member_opens_nothing_new)
def _handled_after_removal(ledger: Ledger) -> None:
    ledger.record(Removals).later[0] = "bob"
