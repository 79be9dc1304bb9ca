"""Sealing keys are replaced and deleted, and certificates renewed, while messages are in flight.

The programs make new keys themselves, or a command does so beside them. In some seeds two
processes receive with one identity and one Inbox.
"""

from __future__ import annotations

import asyncio
from typing import Final

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY
from ciphermq.errors import CipherMQError, UnknownKey
from ciphermq.protocol.envelope import read_header
from simulation.applications import Application
from simulation.checkers import a_confirmed_message_is_not_lost
from simulation.features import Feature
from simulation.features.clocks.months import Months
from simulation.features.keys.office import CLERKS, GROUP, MEMBER, OWNER, Clerk, office_of
from simulation.promises import excuse
from simulation.world import World

_PRUNED: Final = excuse(
    a_confirmed_message_is_not_lost,
    "docs/security/threat-model.md",
    "The past of a stolen receiver",
)


class KeyChanges(Feature):
    share = 0.45
    needs = ("office",)
    within = "office"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        features = {*world.plan.features}
        # A key's age counts by the client's clock, from when the next key was made. With these
        # features, senders can get it from the broker after that.
        late = features & {"restore", "revocation", "wrong-clock"}
        self._prunes = "months" in features and not late and self.choices.random() < 0.7
        self._pruned_before_ms = 0

    async def set_up(self) -> None:
        office = office_of(self.world)
        if self.choices.random() < 0.4:
            office.clerks.append(Clerk(office, f"{MEMBER}-2", MEMBER))

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        while isinstance(application, Clerk) and not self._prunes:
            await asyncio.sleep(self.choices.uniform(0, 2 * self.world.plan.seconds))
            if not self.world.busy:
                return
            try:
                await client.rotate_key()
                self.world.happened("made a new key")
            except CipherMQError as error:
                application.failed("making a new key", error)

    async def operate(self) -> None:
        if self._prunes:
            await self._replace_and_prune(self.choices.choice((OWNER, MEMBER)))
            return
        office = office_of(self.world)
        for _ in range(3):
            await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 3))
            name, kind = self.choices.choice(CLERKS), self.choices.randrange(5)
            if kind < 2:
                await self._make_key_by_command(name)
            elif kind < 4:
                office.ca.renew(name)
            else:
                office.ca.renew_broker()

    async def _make_key_by_command(self, name: str) -> bool:
        """Run `ciphermq keys renew --new-key`; return whether it has succeeded."""
        try:
            async with asyncio.timeout(1), Application(self.world, name).connected() as client:
                await client.rotate_key()
                if name == OWNER and self.choices.random() < 0.5:
                    await client.groups.renew(GROUP)
        except CipherMQError, TimeoutError:
            return False
        self.world.happened("made a new key by command", name)
        return True

    async def _replace_and_prune(self, name: str) -> None:
        office = office_of(self.world)
        months = next(each for each in self.world.features if isinstance(each, Months))
        if not await self._make_key_by_command(name) or months.passed > 0:
            return
        while months.passed == 0:
            await asyncio.sleep(0.25)
        await asyncio.sleep(self.choices.random())
        identity = self.world.identity(name)
        keys = {key.key_id: key for key in identity.keyring}
        self._pruned_before_ms = now_ms() - DAY * 1000
        for key_id in identity.keys.prune(self._pruned_before_ms, identity.groups.own_keys()):
            office.deleted_keys[key_id] = keys[key_id]
            self.world.happened("deleted a key", name)
        office.take_offline(name)  # a process keeps the keys that it has loaded
        await asyncio.sleep(0.01)
        office.bring_online(name)

    def finish(self) -> None:
        office = office_of(self.world)
        refused = [each for each, code in office.refusals.items() if code == UnknownKey.code]
        headers = [read_header(office.batches[each]) for each in refused if each in office.batches]
        waited = [
            header.batch_id
            for header in headers
            if header.receivers[0].key_id in office.deleted_keys
            and header.created_ms < self._pruned_before_ms
        ]
        office.excuse_batches(waited, _PRUNED)
