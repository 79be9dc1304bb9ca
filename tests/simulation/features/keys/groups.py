"""The group's owner removes members and adds them again, also from two processes or machines."""

from __future__ import annotations

import asyncio
import math
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import ciphermq
from ciphermq._common.limits import MIB
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.protocol import grouprecord
from ciphermq.protocol.cmq2.frames import DeliverFrame, Frame, KeyPut
from ciphermq.protocol.envelope import read_header
from ciphermq.protocol.grouprecord import GroupRecord
from simulation.applications import Application, idle
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.features.helpers._opening import (
    KeyHolder,
    holder_of_the_first_message,
    with_group_keys,
)
from simulation.features.keys.office import GROUP, LEAVER, MEMBER, OWNER, SENDER, Clerk, office_of
from simulation.ledger import Ledger, Sent
from simulation.promises import breach_of, with_an_honest_broker, with_any_broker
from simulation.world import World

_SECOND: Final = f"{OWNER}-2"
"""Another program of the owner. It changes the membership of `SENDER`."""


@dataclass
class GroupAccess:
    """Who could open and receive what."""

    removed: list[KeyHolder] = field(default_factory=list)
    """For each removal, the messages of senders that had seen its record."""
    members: list[KeyHolder] = field(default_factory=list)
    """The members at the end, with the keys of the last record alone."""
    delivered_to_removed: list[str] = field(default_factory=list)


@dataclass
class _Removal:
    member: str
    version: int
    slept: float
    """The seconds of suspension before it."""
    records: int | None = None
    """How many records the broker had seen when the owner began to add the member again."""


class Groups(Feature):
    share = 0.5
    needs = ("office",)
    within = "office"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._shut_out: set[str] = set()
        """The members whose removal the broker has confirmed, and has not lost since."""
        self._wanted = {LEAVER: True, SENDER: False}
        """Whether each is a member once the last call for it has succeeded."""
        self._unconfirmed: set[str] = set()
        self._removals: list[_Removal] = []
        self._seen: dict[int, int] = {}
        """By a message's number, the newest record that its sender had seen."""
        self._published: list[GroupRecord] = []
        """The group's records that the owner's first program has sent during its latest call."""
        self._second = self.choices.choice((None, "process", "machine"))
        others = {"key-changes", "months", "restore", "revocation"} & {*world.plan.features}
        if self._second == "machine" and (others or world.plan.hostile):
            self._second = "process"  # the copy would lack new keys, or a removal

    async def set_up(self) -> None:
        if self._second == "machine":
            deployment = self.world.deployment
            shutil.copytree(deployment.identity(OWNER), deployment.identity(_SECOND))

    def programs(self) -> Iterable[Application]:
        identity = _SECOND if self._second == "machine" else OWNER
        return [_SecondOwner(self.world, _SECOND, identity)] if self._second else []

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        if application.name in (OWNER, _SECOND):
            member = LEAVER if application.name == OWNER else SENDER
            while self.world.busy or member in self._unconfirmed:
                longest = self.choices.choice((0.4, self.world.plan.seconds / 2))
                await asyncio.sleep(self.choices.uniform(0, longest))
                if self.world.busy or member in self._unconfirmed:
                    await self._change(application, client, member)
        elif isinstance(application, Clerk) and application.name == SENDER:
            while self.world.busy:
                await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 2))
                try:
                    application.seen_version = (await client.groups.show(GROUP)).version
                except CipherMQError as error:
                    application.failed("showing", error)

    async def _change(self, owner: Application, client: ciphermq.Client, member: str) -> None:
        """Add or remove a member. A failed removal is repeated, and a failed addition undone."""
        adding = not self._wanted[member] and member not in self._unconfirmed
        self._wanted[member] = adding
        self._unconfirmed.add(member)
        if adding:
            self._shut_out.discard(member)
            for removal in self._removals:
                if removal.member == member and removal.records is None:
                    removal.records = len(office_of(self.world).records)
        if owner.name == OWNER:
            self._published.clear()
        # A change takes three round trips, and may be cancelled anywhere in them.
        usual = 4 * self.world.plan.settings.network_latency + 0.003
        change = client.groups.add if adding else client.groups.remove
        try:
            async with asyncio.timeout(
                self.choices.uniform(0, usual) if self.chance(0.5) else None
            ):
                record = await change(GROUP, member)
        except (CipherMQError, TimeoutError) as error:
            self.world.happened(f"a change of members raises {type(error).__name__}", str(error))
            if isinstance(error, UsageError) and not adding:
                self._unconfirmed.discard(member)  # it is no member
            elif isinstance(owner, Clerk) and not adding:
                self._count_failed_removal(owner, member)
            return
        self._unconfirmed.discard(member)
        self.world.happened("added a member" if adding else "removed a member", member)
        if isinstance(owner, Clerk):
            owner.seen_version = record.version
        if not adding:
            self._removals.append(
                _Removal(member, record.version, self.world.operator.machine.slept)
            )
            self._shut_out.add(member)

    def _count_failed_removal(self, owner: Clerk, member: str) -> None:
        """Once it is signed, it counts for the owner's senders. Another machine may undo it."""
        if self._published and self._second != "machine":
            record = self._published[-1]
            if member not in record.clients:
                owner.seen_version = max(owner.seen_version, record.version)
                self._removals.append(_Removal(member, record.version, slept=math.inf))

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, KeyPut) and frame.group == GROUP and connection.machine() == OWNER:
            self._published.append(grouprecord.parse(frame.record).record)
        return (frame,)

    def broker_was_restored(self) -> None:
        """Removed members may receive again, until the owner has renewed the group."""
        self._shut_out.clear()

    async def conclude(self) -> None:
        await asyncio.sleep(1.5)  # an hour
        self._shut_out |= {name for name, is_member in self._wanted.items() if not is_member}

    def sending(self, application: Application, sent: Sent) -> None:
        if isinstance(application, Clerk) and sent.queues == (GROUP,):
            versions = [each.version for each in self._removals if self._is_old(each, application)]
            self._seen[sent.number] = max([application.seen_version, *versions])

    def _is_old(self, removal: _Removal, sender: Clerk) -> bool:
        """Whether an honest broker has had it for the time in which senders ask again."""
        world = self.world
        is_undisturbed = not {"restore", "wrong-clock"} & {*world.plan.features}
        days_ago = is_undisturbed and removal.slept < world.operator.machine.slept
        return not world.plan.hostile and (days_ago or sender.is_last_round)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if (
            isinstance(frame, DeliverFrame)
            and connection.client in self._shut_out
            and read_header(frame.sealed).receivers[0].client == GROUP
        ):
            self.world.ledger.record(GroupAccess).delivered_to_removed.append(connection.client)
        return (frame,)

    def unfinished(self) -> Iterable[str]:
        return [f"the removal of {each} doesn't succeed" for each in sorted(self._unconfirmed)]

    def finish(self) -> None:
        ledger, office = self.world.ledger, office_of(self.world)
        access = ledger.record(GroupAccess)
        own = {name: office.keys_of(name) for name in (MEMBER, LEAVER, SENDER)}
        for removal in self._removals:
            records = office.records[: removal.records]
            keys = with_group_keys(removal.member, own[removal.member], records)
            later = {number for number, seen in self._seen.items() if seen >= removal.version}
            access.removed.append(KeyHolder(removal.member, keys, later))
        if ledger.left_over:
            return
        handled = (ledger.origin(each.payload) for each in ledger.handled if each.queue == GROUP)
        # `opens` doesn't join the chunks of a large payload.
        everything = {sent.number for sent in handled if sent and len(sent.payload) < MIB}
        last = max(office.records, key=lambda record: record.version)
        for name, is_member in (self._wanted | {MEMBER: True}).items():
            if is_member and name not in office.gone:
                keys = with_group_keys(name, own[name], [last])
                access.members.append(KeyHolder(name, keys, everything))


class _SecondOwner(Application):
    async def work(self) -> None:
        async with self.with_features():
            await idle()


@with_any_broker
def a_removed_member_cant_open_what_is_sealed_to_the_new_key(ledger: Ledger) -> Iterator[str]:
    """The removed member has its own keys, and every record and batch that the broker ever got."""
    for holder in ledger.record(GroupAccess).removed:
        for number in sorted(holder.opens(ledger)):
            yield f"{holder.name} opens {ledger.sent[number]}, whose sender had seen the removal"


@with_an_honest_broker
def a_removed_member_cant_receive_from_the_groups_queue(ledger: Ledger) -> Iterator[str]:
    """The broker cancels its receivers before it confirms the removal, and starts no others."""
    for name in ledger.record(GroupAccess).delivered_to_removed:
        yield f"the broker has delivered a batch of the group to {name} after the removal"


@with_an_honest_broker
def a_member_opens_everything_that_was_ever_sent_to_the_group(ledger: Ledger) -> Iterator[str]:
    """The last record suffices, so no change has lost a member or a former key."""
    for holder in ledger.record(GroupAccess).members:
        for number in sorted(holder.messages - holder.opens(ledger)):
            yield f"{holder.name} is a member, and can't open {ledger.sent[number]}"


@breach_of(a_removed_member_cant_open_what_is_sealed_to_the_new_key)
def _sealed_to_the_former_key(ledger: Ledger) -> None:
    ledger.record(GroupAccess).removed.append(holder_of_the_first_message(ledger))


@breach_of(a_removed_member_cant_receive_from_the_groups_queue)
def _delivered_after_the_removal(ledger: Ledger) -> None:
    ledger.record(GroupAccess).delivered_to_removed.append(LEAVER)


@breach_of(a_member_opens_everything_that_was_ever_sent_to_the_group)
def _former_key_lost(ledger: Ledger) -> None:
    holder = holder_of_the_first_message(ledger)
    holder.keys.clear()
    ledger.record(GroupAccess).members.append(holder)
