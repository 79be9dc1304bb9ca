"""A service with a key schedule sends itself reminders for the coming months, which then pass.

Under faults, the service cancels some reminders, and the broker may lose its data. No reminder may
wait at the broker for more than a week, run early, be lost, or keep an old key alive. In half
of the runs, the operator also replaces the service's key as the manual says, and revokes the old
certificate.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from typing import Final
from unittest.mock import patch

import msgspec

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq._common.limits import DAY
from ciphermq.client import maintenance
from ciphermq.client.outbox import key_usage, polling, row_states
from ciphermq.client.outbox.base import store_of
from ciphermq.client.sending.batching import DUE_GRAIN
from ciphermq.crypto.pki import names
from ciphermq.errors import SenderRevoked
from ciphermq.protocol.cmq2.frames import Frame, PublishFrame
from ciphermq.protocol.envelope import read_header
from ciphermq.protocol.topology import DeadInfo
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.server import Server
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.features import Feature
from simulation.features.helpers._ca import CaOperator
from simulation.features.helpers._queues import dead_letters
from simulation.features.helpers._store_loss import lose_store
from simulation.features.service.services import running
from simulation.ledger import Ledger
from simulation.plan import Plan
from simulation.promises import breach_of, with_an_honest_broker
from simulation.world import World
from support.security.scheduled import schedule

NAME: Final = "clinic"
_SECONDS: Final = 12.0
_REMINDERS: Final = 10
_STEP_DAYS: Final = 3
_DAYS: Final = 100
"""More than the default `max_retention_days`, after which a reminder's first key is gone."""
_LEAD_MS: Final = (7 * DAY + 60) * 1000
_POLL: Final = 0.25
_REWRITE_POLLS: Final = 60
"""How often the operator looks for the end of the re-encryption. If faults keep the service from
finishing by then, the operator revokes nothing.
"""


@dataclass
class Reminder:
    days: float
    cancel_at: float | None = None
    """When the service cancels it, if ever."""
    message_id: str = ""
    due_ms: int = 0
    is_cancelled: bool = False
    calls: list[int] = field(default_factory=list)
    effects: int = 0
    outcome: str = ""


@dataclass
class Parking:
    reminders: list[Reminder] = field(default_factory=list)
    longest_wait_ms: int = 0
    """How long before its due time a batch has reached the broker, at most."""
    dead_letters: Counter[str] = field(default_factory=Counter)
    """The number of dead letters for each reason."""
    alerts: list[str] = field(default_factory=list)
    has_revoked: bool = False
    only_under_old_key: list[int] = field(default_factory=list)
    """The reminders that had only the old signature at its revocation, and that the Outbox was not
    about to send again.
    """


class ParkedJobs(Feature):
    share = 0.01
    broker = "honest"
    faults = ("lost-store",)
    only_with = ()
    _server: Server | None = None

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.record = world.ledger.record(Parking)
        self._worker = Worker(self)
        self._published: list[tuple[int, bytes]] = []
        """The due time of each delayed batch, and the hash of its signer's certificate."""

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        # A step of the clock rightly changes which reminders are distant.
        kept = [each for each in plan.faults if each.kind != "clock-step"]
        faults = tuple(replace(it, at=it.at * _SECONDS / plan.seconds) for it in kept)
        return replace(plan, senders=(), receivers=(), seconds=_SECONDS, faults=faults)

    def identities(self) -> Iterable[str]:
        return (NAME,)

    def prepare(self) -> None:
        stack = ExitStack()
        self.world.operator.on_dispose.append(stack.close)
        # With its usual polls, the relay would take most of a run's CPU time.
        stack.enter_context(patch.multiple(polling, OUTBOX_POLL=0.5, OUTBOX_BUSY_POLL=0.1))
        stack.enter_context(patch.object(maintenance, "MAINTENANCE_INTERVAL", 0.5))
        schedule(self.world.deployment.identity(NAME))

    async def set_up(self) -> None:
        async with Application(self.world, NAME).connected() as client:
            await client.register_key()
        self.world.queues.append(NAME)

    def programs(self) -> Iterable[Application]:
        return (self._worker,)

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        self._server = server

    def inject(self, kind: str, choices: random.Random) -> None:
        if self._server is not None and self.world.broker.engine is not None:
            lose_store(self.world, self._server, with_list=True)

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, PublishFrame) and frame.due_ms:
            wait_ms = frame.due_ms - now_ms()
            self.record.longest_wait_ms = max(self.record.longest_wait_ms, wait_ms)
            signer = read_header(frame.sealed).certificate_sha256
            self._published.append((frame.due_ms, signer))
        return (frame,)

    async def operate(self) -> None:
        """Add the reminders, and let the first weeks pass while faults happen."""
        choices = self.choices
        new_key_after = choices.randrange(1, _REMINDERS) if choices.random() < 0.5 else None
        for number in range(_REMINDERS):
            days = _DAYS - 1 if number == 0 else choices.choice((1, 6, 8, 12, 30, 60))
            if number == new_key_after:
                days = 6  # so that the broker has a reminder when the key changes
            reminder = Reminder(days + choices.random() - 0.5)
            if number and choices.random() < 0.3:
                reminder.cancel_at = self.world.scheduler.now + choices.uniform(0, 3)
            self.record.reminders.append(reminder)
            await asyncio.sleep(choices.uniform(0, _SECONDS / _REMINDERS))
            if number in (4, 8):
                self.pass_days()
            if number == new_key_after:
                await self._replace_key()

    async def _replace_key(self) -> None:
        """Make a key, restart the service, wait for the re-encryption, and then revoke."""
        await asyncio.sleep(self.choices.choice((0, 1, 2)))
        world, ca = self.world, CaOperator(self.world)
        serials = ca.serials(NAME)
        old = world.deployment.load(NAME).signer.certificate_sha256
        ca.renew_with_new_key(NAME)
        if (process := world.programs[NAME].process).alive:
            process.kill()
        for _ in range(_REWRITE_POLLS):
            await asyncio.sleep(_POLL)
            if self._worker.needs_none_of(serials):
                break
        else:
            return
        ca.revoke(serials)
        ca.copy_crl_to_broker()
        world.happened("revoked a replaced certificate", NAME)
        self.record.has_revoked = True
        for number, reminder in enumerate(self.record.reminders):
            is_waiting = reminder.due_ms > now_ms() and not reminder.is_cancelled
            is_only_old = is_waiting and self._signers_of(reminder) == {old}
            if is_only_old and not self._worker.will_send(reminder):
                self.record.only_under_old_key.append(number)

    def _signers_of(self, reminder: Reminder) -> set[bytes]:
        return {
            signer
            for due_ms, signer in self._published
            if abs(due_ms - reminder.due_ms) <= 2 * DUE_GRAIN * 1000
        }

    async def conclude(self) -> None:
        record, entries = self.record, self.world.timeline.entries
        service = ciphermq.Service(NAME, database=self._worker.file)
        for number, reminder in enumerate(record.reminders):
            state = service.state(reminder.message_id)
            reminder.outcome = state.code or state.status
            reminder.effects = len(self._worker.rows(f"effects WHERE number = {number}"))
        async with Application(self.world, NAME).connected() as client:
            for row in await dead_letters(client, f"dead.{NAME}"):
                dead = msgspec.convert(row["dead"], DeadInfo)
                parts = {index: part for part in dead.parts for index in part.messages}
                record.dead_letters.update(parts.get(it, dead).reason for it in row["indexes"])
        record.alerts = [
            each.detail
            for each in entries
            if each.who == NAME and "hard limit of their retention" in each.detail
        ]

    def pass_days(self) -> None:
        """Let a few days pass at once, on all machines."""
        world = self.world
        world.happened("days pass", str(_STEP_DAYS))
        world.operator.machine.slept += _STEP_DAYS * DAY
        for each in world.programs.values():
            each.machine.slept += _STEP_DAYS * DAY


class Worker(Application):
    """Sends, cancels and handles the reminders of the record."""

    def __init__(self, feature: ParkedJobs) -> None:
        super().__init__(feature.world, NAME)
        self.file = self.world.directory / f"{NAME}.db"
        self._feature = feature
        self._reminders = feature.record.reminders

    def rows(self, source: str) -> list[object]:
        with closing(sqlite3.connect(self.file)) as db:
            return db.execute(f"SELECT 1 FROM {source}").fetchall()

    def needs_none_of(self, serials: Iterable[int]) -> bool:
        """Return whether `outbox status` names none of these certificates."""
        if not any(each.message_id for each in self._reminders):
            return False
        with closing(sqlite3.connect(self.file)) as db:
            needed = (
                store_of(ciphermq.Outbox(db, plaintext=True)).read(key_usage.read()).certificates
            )
        return not needed.keys() & map(names.format_serial, serials)

    def will_send(self, reminder: Reminder) -> bool:
        """Return whether the Outbox will send a reminder before its receipt is overdue."""
        is_it = f"abs(due_ms - {reminder.due_ms}) <= {2 * DUE_GRAIN * 1000}"
        unsent = self.rows(f"ciphermq_outbox_waiting WHERE {is_it} AND NOT {row_states.IS_SENT}")
        return bool(unsent or self.rows(f"ciphermq_outbox_sealed WHERE {is_it}"))

    def unfinished(self) -> str | None:
        if any(each.cancel_at or not each.message_id for each in self._reminders):
            return f"{NAME} has reminders to send or to cancel"
        return f"{NAME} has reminders" if self.rows("ciphermq_outbox_waiting") else None

    async def _let_months_pass(self) -> None:
        """After the faults, let days pass whenever the service has done all that is due."""
        while True:
            await asyncio.sleep(1.5)
            due = f"due_ms <= {now_ms()} OR {row_states.IS_TO_SEND}"
            is_behind = self.rows(f"ciphermq_outbox_waiting WHERE {due}")
            is_waiting = any(each.due_ms > now_ms() for each in self._reminders)
            if is_waiting and not (self.world.busy or is_behind):
                self._feature.pass_days()

    async def work(self) -> None:
        receipts = ciphermq.Receipts(resend_after=2, max_attempts=None)
        service = ciphermq.Service(NAME, database=self.file, receipts=receipts)
        service.on_start(lambda db: db.execute("CREATE TABLE IF NOT EXISTS effects (number)"))
        service.handler(senders=NAME)(self._handle)
        async with running(self, service), asyncio.TaskGroup() as tasks:
            tasks.create_task(self._let_months_pass())
            while True:
                for number, reminder in enumerate(self._reminders):
                    if not reminder.message_id:
                        self._send(service, number, reminder)
                    if reminder.cancel_at and reminder.cancel_at <= self.world.scheduler.now:
                        with closing(sqlite3.connect(self.file)) as db, db:
                            answer = service.cancel(db, reminder.message_id)
                        reminder.is_cancelled, reminder.cancel_at = answer, None
                await asyncio.sleep(_POLL)

    def _send(self, service: ciphermq.Service, number: int, reminder: Reminder) -> None:
        reminder.due_ms = now_ms() + int(reminder.days * DAY * 1000)
        with closing(sqlite3.connect(self.file)) as db, db:
            message_id = service.send(db, str(number), to=NAME, delay=reminder.days * DAY)
        reminder.message_id = message_id

    def _handle(self, text: str, db: sqlite3.Connection) -> None:
        self.world.happened("calls a reminder", text)
        self._reminders[int(text)].calls.append(now_ms())
        db.execute("INSERT INTO effects VALUES (?)", [int(text)])


@with_an_honest_broker
def a_parked_job_has_its_effect_once_and_not_early(ledger: Ledger) -> Iterator[str]:
    for number, reminder in enumerate(ledger.record(Parking).reminders):
        if any(at_ms < reminder.due_ms for at_ms in reminder.calls):
            yield f"reminder {number} was called early"
        # The Outbox forgets an ended reminder after a week.
        outcomes = ("cancelled" if reminder.is_cancelled else "done", "unknown")
        is_right = reminder.outcome in outcomes and reminder.effects == (not reminder.is_cancelled)
        if reminder.outcome and not is_right:
            yield f"reminder {number} is {reminder.outcome}, with {reminder.effects} effects"


@with_an_honest_broker
def a_distant_job_needs_no_old_key(ledger: Ledger) -> Iterator[str]:
    record = ledger.record(Parking)
    if record.longest_wait_ms > _LEAD_MS:
        yield f"a reminder reached the broker {record.longest_wait_ms / DAY / 1000:.1f} days early"
    # The revoked copies are dead letters, which keep their keys until they are dropped.
    expected = {SenderRevoked.code} if record.has_revoked else set()
    for reason in sorted(record.dead_letters.keys() - expected):
        yield f"the reminders have left {record.dead_letters[reason]} dead letters as {reason}"
    for alert in record.alerts:
        if not (record.has_revoked and f"messages wait in 'dead.{NAME}'" in alert):
            yield alert


@with_an_honest_broker
def a_reminder_is_signed_again_before_the_old_key_is_revoked(ledger: Ledger) -> Iterator[str]:
    for number in ledger.record(Parking).only_under_old_key:
        yield f"reminder {number} was at the broker only with the revoked signature"


@breach_of(a_reminder_is_signed_again_before_the_old_key_is_revoked)
def _not_sent_again(ledger: Ledger) -> None:
    ledger.record(Parking).only_under_old_key.append(0)


@breach_of(a_parked_job_has_its_effect_once_and_not_early)
def _never_left_the_outbox(ledger: Ledger) -> None:
    ledger.record(Parking).reminders.append(Reminder(30, outcome="sent"))


@breach_of(a_distant_job_needs_no_old_key)
def _unreadable_after_a_revocation(ledger: Ledger) -> None:
    record = ledger.record(Parking)
    record.has_revoked = True
    record.dead_letters.update([SenderRevoked.code, "key-missing"])


@breach_of(a_distant_job_needs_no_old_key)
def _sent_at_once(ledger: Ledger) -> None:
    ledger.record(Parking).longest_wait_ms = 30 * DAY * 1000
