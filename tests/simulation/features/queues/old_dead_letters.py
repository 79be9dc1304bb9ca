"""A dead letter outlasts its key's retention, and is redriven behind a backlog of newer batches.

Its receiver has a rotation schedule, and checks for keys to delete while the broker has faults.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple
from unittest.mock import patch

import ciphermq
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import Refused, TransportError
from ciphermq.identity.files import RotationSettings
from simulation.applications import Application
from simulation.features import Feature
from simulation.ledger import Ledger
from simulation.plan import Plan
from simulation.promises import breach_of, with_an_honest_broker
from support.security.scheduled import schedule, stolen_keys

_SCHEDULE: Final = RotationSettings()
_SENDER, _RECEIVER = "till", "archive"
_MAX_PEEK: Final = 3
"""A small limit, so that a backlog above it takes few batches."""


class KeyObservation(NamedTuple):
    """Whether the receiver has the dead letter's key after its checks."""

    age_days: int
    is_kept: bool
    is_needed: bool
    """False: `senders=` has refused the message."""


@dataclass
class ObservedKeys:
    """What the checkers of this feature read."""

    observations: list[KeyObservation] = field(default_factory=list)


class OldDeadLetters(Feature):
    share = 0.02
    broker = "honest"
    only_with = ("audit-trail",)

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return replace(plan, senders=(), receivers=())

    def identities(self) -> Iterable[str]:
        return _SENDER, _RECEIVER

    def programs(self) -> Iterable[Application]:
        """The operator runs the clients, but a plan's faults of clients need a program to hit."""
        return (Application(self.world, "idle"),)

    def prepare(self) -> None:
        change = patch.object(limits, "MAX_PEEK", _MAX_PEEK)
        change.start()
        self.world.operator.on_dispose.append(change.stop)
        self._path = schedule(self.world.deployment.identity(_RECEIVER))
        self._is_needed = self.choices.random() < 0.7

    async def set_up(self) -> None:
        async with Application(self.world, _RECEIVER).connected() as client:
            await client.register_key()
            self._key_id = client.identity.current_key.key_id
            self._day = _SCHEDULE.period_of(now_ms() // DAY_MS)
            await self._as(_SENDER, lambda sender: sender.sender(_RECEIVER).send("old"))
            for message in await client.fetch(senders=[_SENDER if self._is_needed else "nobody"]):
                message.reject()

    async def operate(self) -> None:
        await self._check_after(self.choices.randrange(31, 50))
        if self._is_needed:
            for _ in range(self.choices.randrange(3 * _MAX_PEEK)):
                await self._as(_SENDER, lambda client: client.sender(_RECEIVER).send("new"))
            await self._as(_RECEIVER, lambda client: client.redrive(f"dead.{_RECEIVER}"))
        await self._check_after(self.choices.randrange(20))

    async def conclude(self) -> None:
        """Only a broker without faults must give the evidence for a deletion."""
        for days in (1, _SCHEDULE.limit_days - _SCHEDULE.retention_days):
            await self._check_after(days)
            today = now_ms() // DAY_MS
            is_kept = any(key.key_id == self._key_id for key in stolen_keys(self._path, today))
            observation = KeyObservation(today - self._day, is_kept, self._is_needed)
            self.world.ledger.record(ObservedKeys).observations.append(observation)
            self.world.happened(f"a dead letter's key is {'kept' if is_kept else 'deleted'}")

    async def _check_after(self, days: int) -> None:
        world = self.world
        for seconds in (days * limits.DAY, 3600, 3600):
            for machine in (world.operator.machine, *(p.machine for p in world.programs.values())):
                machine.slept += seconds
            await self._as(_RECEIVER, ciphermq.Client.register_key)

    async def _as(self, name: str, work: Callable[[ciphermq.Client], Awaitable[object]]) -> None:
        while True:
            await asyncio.sleep(self.world.plan.seconds / 15)
            with suppress(TransportError, Refused):
                async with Application(self.world, name).connected() as client:
                    await work(client)
                    return


@with_an_honest_broker
def a_key_stays_until_the_hard_limit_while_its_message_waits(ledger: Ledger) -> Iterator[str]:
    """The key stays wherever the message is in its queue, and even if the broker doesn't answer."""
    for each in ledger.record(ObservedKeys).observations:
        if each.is_needed and not each.is_kept and each.age_days < _SCHEDULE.limit_days - 1:
            yield f"a waiting message's key is gone at the age of {each.age_days} days"


@with_an_honest_broker
def no_message_keeps_a_key_beyond_its_limit(ledger: Ledger) -> Iterator[str]:
    """The limit is the hard limit, or the retention for a message that `senders=` has refused."""
    for each in ledger.record(ObservedKeys).observations:
        days = _SCHEDULE.limit_days if each.is_needed else _SCHEDULE.retention_days
        if each.is_kept and each.age_days > days:
            yield f"a key with a limit of {days} days is {each.age_days} days old"


@breach_of(a_key_stays_until_the_hard_limit_while_its_message_waits)
def _deleted_early(ledger: Ledger) -> None:
    ledger.record(ObservedKeys).observations.append(
        KeyObservation(40, is_kept=False, is_needed=True)
    )


@breach_of(no_message_keeps_a_key_beyond_its_limit)
def _kept_for_a_refused_sender(ledger: Ledger) -> None:
    ledger.record(ObservedKeys).observations.append(
        KeyObservation(40, is_kept=True, is_needed=False)
    )
