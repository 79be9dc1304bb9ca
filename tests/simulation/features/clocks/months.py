"""Days or months pass while all machines are suspended or off, and messages wait.

Certificates, CRLs and records are renewed in time, or after they have expired.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from msgspec import structs

from ciphermq._common.limits import CLOCK_SKEW, DAY
from ciphermq.crypto.keystore.keys import key_id
from ciphermq.errors import CertificateError, RevocationListStale
from ciphermq.protocol.envelope import read_header
from ciphermq.protocol.grouprecord import GroupRecord
from ciphermq.protocol.keyrecord import KeyRecord
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._opening import holder_of_the_first_message
from simulation.features.keys.office import CLERKS, office_of
from simulation.ledger import Ledger, Sent
from simulation.plan import BROKER
from simulation.promises import breach_of, with_any_broker
from simulation.world import World

_IN_TIME: Final = 340
"""The day on which a careful operator renews all certificates."""
_RECOVERY: Final = 20.0
"""Seconds after the faults in which an Outbox's messages reach the broker."""


@dataclass
class Expiries:
    """Until when keys may be used."""

    ends_ms: dict[bytes, int] = field(default_factory=dict)
    """By key id, when the last of its records expires."""


class Months(Feature):
    share = 0.4
    needs = ("office",)
    within = "office"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._days = self.choices.choice((2, 40, 200, 370, 400, 700))
        self.passed = 0
        """The days so far."""
        self._delayed: list[tuple[Sent, float]] = []
        self._late_days = 0.0
        """The longest delay that a clock which was ahead has measured, plus that clock's error."""

    def prepare(self) -> None:
        if self.choices.random() < 0.3:
            authority = self.world.deployment.authority
            authority.choose(structs.replace(authority.policy, list_days=7))
            office_of(self.world).ca.renew_crl()

    def allows(self, error: BaseException, machine: str) -> bool:
        """A broker doesn't start with expired files."""
        return machine == BROKER and isinstance(error, CertificateError | RevocationListStale)

    def sending(self, application: Application, sent: Sent) -> None:
        if not self.passed and self.chance(0.2):
            days = min(self._days, 365) * self.choices.choice((0.3, 0.99))
            sent.options["delay"], sent.stream = days * DAY, None
            if "wrong-clock" not in self.world.plan.features:
                sent.due = float("inf")
                self._delayed.append((sent, days))
            elif (error := self.world.programs[application.name].machine.clock_error) > 0:
                self._late_days = max(self._late_days, days + error / DAY)

    async def _pause(self) -> None:
        await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 3))

    async def operate(self) -> None:
        office = office_of(self.world)
        office.needs_connections = True
        offline = [name for name in (*CLERKS, BROKER) if self.choices.random() < 0.25]
        await self._pause()
        for name in offline:
            office.take_offline(name)
        await self._pause()
        if self._days > _IN_TIME and self.choices.random() < 0.5:
            self._pass(_IN_TIME)
            for name in CLERKS:
                office.ca.renew(name)
            office.ca.renew_broker()
            await self._pause()
        self._pass(self._days - self.passed)
        await self._pause()
        for name in offline:
            office.bring_online(name)
        await self._pause()
        office.ca.renew_what_has_expired(CLERKS)

    def repair(self) -> None:
        if self._late_days:
            self.world.operator.loop.create_task(self._end_late_delays())

    async def _end_late_delays(self) -> None:
        """Let more days pass, because an Outbox's delay counts from its sender's wrong time."""
        await asyncio.sleep(_RECOVERY)
        engine, office = self.world.broker.engine, office_of(self.world)
        queues = map(engine.queue, self.world.queues) if engine else ()
        if any(each and each.messages_delayed for each in queues):
            self._pass(min(math.ceil(self._late_days), 366))
            office.ca.renew_what_has_expired(CLERKS)
            office.repair()

    def _pass(self, days: int) -> None:
        world = self.world
        world.happened("days pass", str(days))
        self.passed += days
        for machine in (
            world.operator.machine,
            *(each.machine for each in world.programs.values()),
        ):
            machine.slept += days * DAY
        for sent, delay in self._delayed:
            if delay < self.passed:
                sent.due = min(sent.due, world.scheduler.now)

    def finish(self) -> None:
        office, ends = office_of(self.world), self.world.ledger.record(Expiries).ends_ms
        records: list[GroupRecord | KeyRecord] = [*office.records, *office.key_records]
        for record in records:
            key = key_id(record.suite, record.public_key)
            ends[key] = max(ends.get(key, 0), record.not_after_ms)


@with_any_broker
def nothing_is_sealed_to_an_expired_record(ledger: Ledger) -> Iterator[str]:
    """An expired key record or group record stops the send, also where the sender has cached it."""
    ends = ledger.record(Expiries).ends_ms
    for header in map(read_header, ledger.batches if ends else ()):
        for ref in header.receivers:
            late_ms = header.created_ms - ends.get(ref.key_id, header.created_ms)
            if late_ms > CLOCK_SKEW * 1000:
                yield f"{header.sender} sealed to {ref.client}'s key {late_ms} ms after its expiry"


@breach_of(nothing_is_sealed_to_an_expired_record)
def _sealed_too_late(ledger: Ledger) -> None:
    ledger.record(Expiries).ends_ms[holder_of_the_first_message(ledger).keys[0].key_id] = 0
