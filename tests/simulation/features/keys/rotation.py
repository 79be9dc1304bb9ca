"""Services with a rotation schedule run for weeks, and nobody looks after them.

A week passes at once. Then every service that is not absent does its hourly check, and every
identity gets a message, as does a group. One identity has several copies, each on a machine of its
own. At the end a thief takes each machine's files, and has all that the broker has ever received.

`simulation.years` runs this with more identities, for years, and with certificates that renew.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple
from unittest.mock import patch

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY
from ciphermq.client import maintenance
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import KeyRecordError
from ciphermq.identity.files import RotationSettings
from ciphermq.protocol import grouprecord, keyrecord
from ciphermq.protocol.cmq2.frames import Frame, KeyPut, Ok
from ciphermq.protocol.envelope import read_header
from ciphermq.protocol.grouprecord import GroupRecord
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.features.helpers._ca import CaOperator
from simulation.features.helpers._opening import (
    holder_of_the_first_message,
    opened,
    with_group_keys,
)
from simulation.ledger import Ledger
from simulation.plan import BROKER, Plan
from simulation.promises import breach_of, with_an_honest_broker
from simulation.receivers import InboxReceiver
from simulation.senders import SendingApplication
from simulation.world import World
from support.security.scheduled import schedule, stolen_keys

SCHEDULE: Final = RotationSettings()
GROUP_DAYS: Final = 2 * SCHEDULE.retention_days + SCHEDULE.offline_days
"""For a group: its owner's retention, a member's, and the time that the owner was absent."""
OLDEST: Final = "the oldest batch that stolen files open,"

_HOUR: Final = 0.5
"""Seconds between a client's hourly checks."""
_OWNER_PRESENT: Final = 12
"""Weeks between two absences of the group's owner, at least."""


class Scale(NamedTuple):
    """How large a run is."""

    identities: int = 3
    copies: int = 2
    weeks: int = 6
    mishaps: float = 0.15
    """The chance of each service, each week, to be absent, and again to be restarted."""
    renews: bool = False
    """Whether certificates last for 90 days and CRLs for 30, and the CA's timer runs."""


class Theft(NamedTuple):
    """The keys that one machine's files give."""

    machine: str
    at_ms: int
    keys: list[Opener]


@dataclass
class Rotated:
    """What the checkers of this feature read."""

    thefts: list[Theft] = field(default_factory=list)
    unreached: list[str] = field(default_factory=list)
    """The sends that failed for a receiver's record."""


class Rotation(Feature):
    share = 0.03
    broker = "honest"
    only_with = ("audit-trail",)
    scale: ClassVar[Scale] = Scale()

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.names = [f"service{number}" for number in range(self.scale.identities)]
        self.copied, self.owner = self.names[:2]
        self.group, self.members = f"{self.owner}/jobs", [self.copied, self.names[-1]]
        self.services: list[Service] = []
        self._ca = CaOperator(world)
        self._absent: list[Service] = []
        self._owner_absent_in = -_OWNER_PRESENT
        self._records: list[GroupRecord] = []
        self._puts: dict[tuple[TappedConnection, int], bytes] = {}
        self._signed_ms: dict[str, int] = {}
        """When the newest record was signed that the broker has of each client and group."""

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        plan = plan.with_settings(store_payloads=False, send_timeout=2.0)
        return replace(plan, senders=(), receivers=())

    def identities(self) -> Iterable[str]:
        return self.names

    def prepare(self) -> None:
        world = self.world
        change = patch.object(maintenance, "MAINTENANCE_INTERVAL", _HOUR)
        change.start()
        world.operator.on_dispose.append(change.stop)
        if self.scale.renews:
            self._ca.enrol(self.names, days=90, crl_days=30)
        for name in self.names:
            path = schedule(world.deployment.identity(name))
            self.services.append(Service(self, name, name, path))
        for number in range(2, self.scale.copies + 1):
            name = f"{self.copied}-{number}"
            path = shutil.copytree(self.services[0].path, world.directory / name)
            self.services.append(Service(self, name, self.copied, path))

    def server_settings(self) -> dict[str, dict[str, object]]:
        return {"tls": {"reload_seconds": _HOUR}}

    def connect_options(self, application: Application, options: dict[str, Any]) -> None:
        if isinstance(application, Service):
            options["identity"] = application.path

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        options.update(name=application.name, senders=self.names, routes=[queue], limit=None)

    async def set_up(self) -> None:
        for name in sorted(self.names, key=self.owner.__eq__):
            async with Application(self.world, name).connected() as client:
                await client.register_key()
                if name == self.owner:
                    await client.groups.create(self.group, self.members)
        self.world.queues += [*self.names, self.group]

    def programs(self) -> Iterable[Application]:
        return self.services

    # --- the weeks ------------------------------------------------------------------------------

    async def operate(self) -> None:
        await self._until_checked()
        for week in range(self.scale.weeks):
            self._let_mishaps_happen(week)
            self._pass(7 * DAY)
            present = [each for each in self.services if each not in self._absent]
            for number, to in enumerate([*self.names, self.group]):
                present[(number + week) % len(present)].send_to(to)
            await self._until_checked()
            if self.scale.renews:  # after the checks: a request is stale a week later
                await self._ca.run_timer()
            if self.choices.random() < self.scale.mishaps:
                await self._set_a_clock_ahead(self.choices.choice(present))
        self._bring_back()

    def _let_mishaps_happen(self, week: int) -> None:
        world, returning = self.world, self._absent
        self._bring_back()
        for service in self.services:
            is_owner = service.name == self.owner
            if is_owner and week < self._owner_absent_in + _OWNER_PRESENT:
                continue
            may_leave = service not in returning and len(self._absent) < len(self.services) // 2
            if self.choices.random() < self.scale.mishaps and may_leave:
                self._absent.append(service)
                self._owner_absent_in = week if is_owner else self._owner_absent_in
                world.programs[service.name].hold()
                self._kill(service.name, "absent for a week", 0)
        for name in (BROKER, *(each.name for each in self.services if each not in self._absent)):
            if self.choices.random() < self.scale.mishaps:
                self._kill(name, "restarted", self.choices.uniform(0, _HOUR))

    def _kill(self, name: str, what: str, after: float) -> None:
        self.world.happened(what, name)
        self.world.scheduler.after(after, self.world.programs[name].process.kill)

    def _bring_back(self) -> None:
        for service in self._absent:
            self.world.programs[service.name].release()
        self._absent = []

    async def _set_a_clock_ahead(self, service: Service) -> None:
        """Far enough for every key to be due, and through a restart."""
        program = self.world.programs[service.name]
        if service.name != self.owner and not self.scale.renews:
            program.machine.clock_error = 200 * DAY
            self._kill(service.name, "restarted with a clock that is ahead", _HOUR)
            await asyncio.sleep(2)
            self._pass(3600)
            await asyncio.sleep(2 * _HOUR)
            program.machine.clock_error = 0
            self._kill(service.name, "restarted", 0)
            await asyncio.sleep(0.01)

    def _pass(self, seconds: float) -> None:
        world = self.world
        world.happened("a week passes" if seconds == 7 * DAY else "time passes")
        world.operator.machine.slept += seconds
        for each in world.programs.values():
            each.machine.slept += seconds

    async def _until_checked(self) -> None:
        """Wait until all that are present have sent, checked, and a record of this period."""
        period_ms = SCHEDULE.period_of(now_ms() // DAY_MS) * DAY_MS
        for service in self.services:
            names = [service.identity, *([self.group] if service.name == self.owner else [])]
            while service not in self._absent and not (
                service.has_checked(now_ms())
                and all(self._signed_ms.get(name, 0) >= period_ms for name in names)
            ):
                await asyncio.sleep(_HOUR / 10)

    async def conclude(self) -> None:
        """The last day is any day of its week."""
        for seconds in (self.choices.randrange(5) * DAY + 3600, 3600, 3600):
            self._pass(seconds)
            await self._until_checked()
        await asyncio.sleep(_HOUR)
        for service in self.services:
            own = stolen_keys(service.path, now_ms() // DAY_MS + 1)
            keys = with_group_keys(service.identity, own, self._records)
            self.world.ledger.record(Rotated).thefts.append(Theft(service.name, now_ms(), keys))

    def finish(self) -> None:
        oldest = {"a client": 0.0, "the group": 0.0}
        for _, receiver, days in oldest_opened(self.world.ledger):
            kind = "the group" if receiver == self.group else "a client"
            oldest[kind] = max(oldest[kind], days)
        for kind, days in oldest.items():
            self.world.timeline.note(OLDEST, f"for {kind}: {days:.1f} days")

    # --- what the broker sees -------------------------------------------------------------------

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, KeyPut):
            self._puts[connection, frame.request] = frame.record
            if frame.group:
                self._records.append(grouprecord.parse(frame.record).record)
        return (frame,)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, Ok):
            data = self._puts.pop((connection, frame.request), frame.result)
            if isinstance(data, bytes) and data.startswith(b"CMQR"):
                record = keyrecord.parse(data).record
                # A record that is signed as a week passes has the new key and the former time.
                period_ms = record.not_after_ms - SCHEDULE.record_days * DAY_MS
                self._signed_ms[record.client] = max(record.not_before_ms, period_ms)
            elif isinstance(data, bytes) and data.startswith(b"CMQG"):
                self._signed_ms[self.group] = grouprecord.parse(data).record.not_before_ms
        return (frame,)


class Service(InboxReceiver, SendingApplication):
    """Receives, and sends what the feature asks for. Copies share an Inbox."""

    def __init__(self, feature: Rotation, name: str, identity: str, path: Path) -> None:
        super().__init__(feature.world, name, identity)
        self.path = path
        self.style = "handler"
        self._queues = [identity, *([feature.group] if identity in feature.members else [])]
        self._client: ciphermq.Client | None = None
        self._unsent: list[str] = []
        self._woken = asyncio.Event()

    def send_to(self, to: str) -> None:
        """Send messages to a client or group until one is confirmed."""
        self._unsent.append(to)
        self.world.programs[self.name].process.after(0, self._woken.set)

    def has_checked(self, at_ms: int) -> bool:
        """Whether it has sent all, and has looked for keys to delete at about that time."""
        keys = None if self._client is None else self._client.identity.scheduled_keys
        return not self._unsent and keys is not None and abs(keys.checked_ms - at_ms) < 600_000

    def unfinished(self) -> str | None:
        return f"{self.name} is still sending" if self._unsent else InboxReceiver.unfinished(self)

    async def work(self) -> None:
        self.reset()
        self._woken = asyncio.Event()
        with ciphermq.Inbox(self.world.directory / f"{self.identity}.inbox") as self.inbox:
            async with self.connected() as client, asyncio.TaskGroup() as tasks:
                self._client = client
                for queue in self._queues:
                    tasks.create_task(self.consume(client, queue))
                await self._send(client)

    async def _send(self, client: ciphermq.Client) -> None:
        while True:
            while not self._unsent:
                self._woken.clear()
                await self._woken.wait()
            sent = self.new((self._unsent[0],), None)
            answer = await self.post(client.sender(self._unsent[0]), sent)
            await asyncio.wait([answer])
            if sent.outcome == "confirmed":
                del self._unsent[0]
                continue
            if not answer.cancelled() and isinstance(error := answer.exception(), KeyRecordError):
                self.world.ledger.record(Rotated).unreached.append(f"{sent}: {error!r}")
                del self._unsent[0]
            await asyncio.sleep(_HOUR)


def oldest_opened(ledger: Ledger) -> Iterator[tuple[str, str, float]]:
    """For each theft and key, the machine, the receiver, and the age in days of the oldest batch
    that the key opens."""
    thefts = ledger.record(Rotated).thefts
    first: dict[bytes, bytes] = {}
    for batch in ledger.batches if thefts else ():
        first.setdefault(read_header(batch).receivers[0].key_id, batch)
    for theft in thefts:
        for key in theft.keys:
            if key.key_id in first and any(opened(ledger, [first[key.key_id]], [key])):
                header = read_header(first[key.key_id])
                days = (theft.at_ms - header.created_ms) / DAY_MS
                yield theft.machine, header.receivers[0].client, days


@with_an_honest_broker
def stolen_files_open_nothing_older_than_the_retention(ledger: Ledger) -> Iterator[str]:
    """The promise holds while no message waits for long. For a group, two retentions add up."""
    for machine, receiver, days in oldest_opened(ledger):
        if days > (GROUP_DAYS if "/" in receiver else SCHEDULE.retention_days):
            yield f"the files of {machine} open a batch for {receiver} that is {days:.1f} days old"


@with_an_honest_broker
def senders_reach_a_receiver_that_is_offline_for_the_stated_time(ledger: Ledger) -> Iterator[str]:
    """No absence here is longer than `offline_days`."""
    yield from ledger.record(Rotated).unreached


@breach_of(stolen_files_open_nothing_older_than_the_retention)
def _kept_too_long(ledger: Ledger) -> None:
    keys = holder_of_the_first_message(ledger).keys
    at_ms = read_header(ledger.batches[0]).created_ms + 31 * DAY_MS
    ledger.record(Rotated).thefts.append(Theft("bob", at_ms, keys))


@breach_of(senders_reach_a_receiver_that_is_offline_for_the_stated_time)
def _record_expired(ledger: Ledger) -> None:
    ledger.record(Rotated).unreached.append("KeyRecordExpired")
