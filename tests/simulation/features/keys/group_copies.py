"""Two copies of an owner take turns to create, change, renew and delete a second group.

The second copy was made before that group existed. Each copy repeats a failed call until it
succeeds, except that a failed removal may be left unfinished if the group is deleted next. The
copy whose turn it is not does its maintenance meanwhile.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import ciphermq
from ciphermq.errors import CipherMQError, UnknownReceiver, UsageError, WaitTimeout
from ciphermq.protocol.grouprecord import GroupRecord
from simulation.applications import Application, idle
from simulation.features import Feature
from simulation.features.helpers._opening import with_group_keys
from simulation.features.keys.office import LEAVER, MEMBER, OWNER, office_of
from simulation.ledger import Ledger
from simulation.promises import breach_of, with_an_honest_broker
from simulation.world import World

_GROUP: Final = f"{OWNER}/spare"
_COPY: Final = f"{OWNER}-copy"
_EVERYBODY: Final = frozenset((OWNER, MEMBER, LEAVER))
_NOBODY: Final = frozenset[str]()


@dataclass
class _Look:
    """What the broker has served after a call had succeeded. A deleted group has no members."""

    after: str
    wanted: frozenset[str]
    served: frozenset[str]


@dataclass
class GroupLives:
    """What became of the second group."""

    looks: list[_Look] = field(default_factory=list)
    unrenewed: list[str] = field(default_factory=list)
    """The copies whose `groups renew` has left the group out."""
    inherited_keys: int = 0
    """How many keys of deleted groups the later groups' records have."""


class GroupCopies(Feature):
    share = 0.2
    broker = "honest"
    needs = ("office",)
    within = "office"
    only_with = ("audit-trail", "groups")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._members = _NOBODY
        """The members once the current call has succeeded."""
        self._call: str | None = None
        """The current call, which has not succeeded yet."""
        self._turn = OWNER
        self._lives: list[list[GroupRecord]] = []
        """For each group of that name, the records that the broker has served."""

    async def set_up(self) -> None:
        deployment = self.world.deployment
        shutil.copytree(deployment.identity(OWNER), deployment.identity(_COPY))

    def programs(self) -> Iterable[Application]:
        return [_Copy(self.world, _COPY, _COPY)]

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        name = application.name
        while name in (OWNER, _COPY):
            await asyncio.sleep(self.choices.uniform(0, 0.15))
            # The work may have ended during the sleep. A new call would then run beside `conclude`.
            if not (self.world.busy or self._call):
                return
            try:
                if name == self._turn:
                    await self._take_turn(name, client)
                elif self.chance(0.5):
                    await client.groups.keep()
            except (CipherMQError, TimeoutError) as error:
                self.world.happened(f"a copy's call raises {type(error).__name__}", str(error))
                if name == self._turn and self._call == "remove" and self.chance(0.5):
                    self._call, self._members = "delete", _NOBODY
                    self._turn = self.choices.choice((OWNER, _COPY))

    async def _take_turn(self, name: str, client: ciphermq.Client) -> None:
        if self._call is None:
            self._choose_call()
        usual = 6 * self.world.plan.settings.network_latency + 0.003
        async with asyncio.timeout(self.choices.uniform(0, usual) if self.chance(0.4) else None):
            await self._perform(name, client)
        await self._look(f"{self._call} by {name}", client)
        self.world.happened(f"a copy has finished `{self._call}`", name)
        self._call, self._turn = None, self.choices.choice((OWNER, _COPY))

    def _choose_call(self) -> None:
        if not self._members:
            self._call = self.choices.choice(("create", "create", "renew", "delete"))
        else:
            change = "remove" if LEAVER in self._members else "add"
            self._call = self.choices.choice((change, change, "renew", "delete"))
        self._members = {
            "create": _EVERYBODY,
            "add": _EVERYBODY,
            "remove": _EVERYBODY - {LEAVER},
            "renew": self._members,
            "delete": _NOBODY,
        }[self._call]
        if self._call == "create":
            self._lives.append([])

    async def _perform(self, name: str, client: ciphermq.Client) -> None:
        groups = client.groups
        try:
            match self._call:
                case "create":
                    await groups.create(_GROUP, _EVERYBODY)
                case "add":
                    await groups.add(_GROUP, LEAVER)
                case "remove":
                    await groups.remove(_GROUP, LEAVER)
                case "delete":
                    await groups.delete(_GROUP)
                case _:
                    await self._renew(name, client)
        except UsageError:
            pass  # an earlier attempt has succeeded, or else `_look` finds the difference

    async def _renew(self, name: str, client: ciphermq.Client) -> None:
        # `groups renew` only warns if a fault keeps it from taking a group over.
        is_undisturbed = not self.world.busy
        renewed = [record.group for record in await client.groups.renew_all()]
        if is_undisturbed and self._members and _GROUP not in renewed:
            self.world.ledger.record(GroupLives).unrenewed.append(name)

    async def _look(self, after: str, client: ciphermq.Client) -> None:
        try:
            record = await client.groups.show(_GROUP)
        except UnknownReceiver:
            served = _NOBODY
        else:
            served = frozenset(record.clients)
            self._lives[-1].append(record)
        self.world.ledger.record(GroupLives).looks.append(_Look(after, self._members, served))

    def unfinished(self) -> Iterable[str]:
        return [f"a copy's {self._call} doesn't succeed"] if self._call else []

    async def conclude(self) -> None:
        """Each copy connects once more, and does all that it has left undone."""
        for name in (OWNER, _COPY):
            async with Application(self.world, name).connected() as client:
                # The copy's running program may hold the groups' lock until it gives up a stalled
                # connection. A lock that stays held still fails the seed, by the operator's limit.
                while True:
                    with suppress(WaitTimeout):
                        await client.groups.keep()
                        await self._renew(name, client)
                        break
                await self._look(f"the last connection of {name}", client)

    def finish(self) -> None:
        own = office_of(self.world).keys_of(MEMBER)
        earlier: set[bytes] = set()
        for records in self._lives:
            keys = {key.key_id for key in with_group_keys(MEMBER, own, records)[len(own) :]}
            self.world.ledger.record(GroupLives).inherited_keys += len(keys & earlier)
            earlier |= keys


class _Copy(Application):
    async def work(self) -> None:
        async with self.with_features():
            await idle()


@with_an_honest_broker
def a_deleted_group_stays_deleted(ledger: Ledger) -> Iterator[str]:
    """No copy of the owner registers the group again, or gives its keys to a later group."""
    lives = ledger.record(GroupLives)
    for look in lives.looks:
        if look.served and not look.wanted:
            yield f"the deleted group exists after {look.after}"
    if lives.inherited_keys:
        yield f"a later group has {lives.inherited_keys} keys of a deleted one"


@with_an_honest_broker
def the_copies_of_an_owner_agree_on_the_members(ledger: Ledger) -> Iterator[str]:
    """No copy undoes the other's change, or applies a removal to a later group of the name."""
    for look in ledger.record(GroupLives).looks:
        if look.wanted and look.served != look.wanted:
            yield f"after {look.after}, the members are {sorted(look.served)}"


@with_an_honest_broker
def each_copy_of_an_owner_renews_its_groups(ledger: Ledger) -> Iterator[str]:
    """`groups renew` includes a group that the other copy has created."""
    for name in ledger.record(GroupLives).unrenewed:
        yield f"{name} has not renewed the group"


@breach_of(a_deleted_group_stays_deleted)
def _revived(ledger: Ledger) -> None:
    ledger.record(GroupLives).looks.append(_Look("a renewal", _NOBODY, _EVERYBODY))


@breach_of(the_copies_of_an_owner_agree_on_the_members)
def _removed_from_a_later_group(ledger: Ledger) -> None:
    ledger.record(GroupLives).looks.append(_Look("a renewal", _EVERYBODY, _EVERYBODY - {LEAVER}))


@breach_of(each_copy_of_an_owner_renews_its_groups)
def _left_out(ledger: Ledger) -> None:
    ledger.record(GroupLives).unrenewed.append(_COPY)
