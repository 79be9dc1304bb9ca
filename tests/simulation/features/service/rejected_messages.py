"""A service rejects bookings until it is repaired, and the broker loses their dead letters.

Some bookings hold their accounts. The sender cancels some, and sends rejected ones again. In the
end, an operator follows the runbook for a lost disk.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq.client.outbox import outcomes, rejected_messages
from ciphermq.client.outbox.base import store_of
from ciphermq.errors import NotFound
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.server import Server
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._queues import until_answered
from simulation.features.helpers._store_loss import lose_store
from simulation.features.service.services import BILLING, SHOP
from simulation.ledger import MARK, Ledger
from simulation.plan import Plan
from simulation.promises import breach_of, with_an_honest_broker
from simulation.runtime.network import ADDRESS
from simulation.world import World

_MOST_MESSAGES: Final = 10
_POLL: Final = 0.25
_RECOVERY_TIMEOUT: Final = 60.0
_DEAD: Final = f"dead.{BILLING}"


@dataclass
class Booking:
    number: int
    account: str | None
    holds: bool
    is_too_new: bool
    secret: str = MARK.hex()


@dataclass
class Bookings:
    """The committed bookings, and what has become of them."""

    by_id: dict[str, Booking] = field(default_factory=dict)
    cancelled: set[int] = field(default_factory=set)
    effects: list[int] | None = None
    """In their order, after the recovery."""
    payloads_left: int = 0


class RejectedMessages(Feature):
    share = 0.03
    broker = "honest"
    only_with = ()
    faults = ("lost-dead-letters",)
    _server: Server | None = None

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        messages = min(plan.messages, _MOST_MESSAGES)
        seconds = min(plan.seconds, 4)
        return replace(plan, senders=(), receivers=(), messages=messages, seconds=seconds)

    def identities(self) -> Iterable[str]:
        return SHOP, BILLING

    def prepare(self) -> None:
        self._losses = self.choices.choice((0, 1))
        self._has_recovered = False

    async def set_up(self) -> None:
        async with Application(self.world, BILLING).connected() as client:
            await client.register_key()
        self.world.queues.append(BILLING)

    def programs(self) -> Iterable[Application]:
        self._shop = _Shop(self.world, SHOP)
        self._billing = _Billing(self.world, BILLING)
        return self._shop, self._billing

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        self._server = server

    def inject(self, kind: str, choices: random.Random) -> None:
        if self._losses and self._server is not None and self.world.broker.engine is not None:
            self._losses -= 1
            lose_store(self.world, self._server, with_list=True)

    async def conclude(self) -> None:
        shop = self._shop
        async with Application(self.world, BILLING).connected() as client:
            with suppress(NotFound):
                await until_answered(lambda: client.purge(_DEAD))
            shop.retry_rejected()
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECOVERY_TIMEOUT):
                    while shop.unfinished():
                        await asyncio.sleep(_POLL)
                    self._billing.is_repaired = True
                    while shop.count("waiting") or shop.count("rejected"):
                        with suppress(NotFound):
                            await until_answered(lambda: client.redrive(_DEAD))
                        await asyncio.sleep(4 * _POLL)
        self._has_recovered = True

    def finish(self) -> None:
        if self._has_recovered:
            record = self.world.ledger.record(Bookings)
            record.effects = self._billing.column("SELECT number FROM effects ORDER BY rowid")
            record.payloads_left = self._shop.count("kept")


class _Program(Application):
    """Runs a new `Service` in each life."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.file = world.directory / f"{name}.db"
        self.has_tables = False

    def define(self, service: ciphermq.Service) -> None:
        """Register the service's handler."""

    async def beside(self, service: ciphermq.Service) -> None:
        """Do the application's own work while the service runs."""

    def column(self, query: str) -> list[Any]:
        with closing(sqlite3.connect(self.file)) as db:
            return [row[0] for row in db.execute(query)]

    def unfinished(self) -> str | None:
        return None if self.has_tables else f"{self.name} has not started"

    async def work(self) -> None:
        receipts = ciphermq.Receipts(resend_after=0.5, max_attempts=None)
        service = ciphermq.Service(self.name, database=self.file, receipts=receipts)
        self.define(service)
        identity = self.world.deployment.identity(self.name)
        options = {"request_timeout": 5, "close_timeout": 2, "options": self.settings.link}
        with service._running(None, identity, "cmq://{}:{}".format(*ADDRESS), **options) as runner:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(runner.run(None))
                await asyncio.wait((runner.opened,))
                self.has_tables = True
                await self.beside(service)


class _Shop(_Program):
    def count(self, table: str, condition: str = "true") -> int:
        name = f"ciphermq_outbox_{table}"
        if name not in self.column("SELECT name FROM sqlite_master"):
            return 0
        return len(self.column(f"SELECT 1 FROM {name} WHERE {condition}"))

    def unfinished(self) -> str | None:
        if self.has_tables and (
            self.count("waiting", "receipts = 1") or self.count("order", "state = 0")
        ):
            return "the shop lacks receipts"
        return super().unfinished()

    async def beside(self, service: ciphermq.Service) -> None:
        record = self.world.ledger.record(Bookings)
        while self.world.busy:
            if len(record.by_id) < self.world.plan.messages:
                self._book(service, record)
            if (luck := self.choices.random()) < 0.1:
                self.retry_rejected()
            elif luck < 0.2 and record.by_id:
                message_id = self.choices.choice(list(record.by_id))
                with ciphermq.Outbox(self.file, plaintext=True) as outbox:
                    if outbox.cancel(message_id):
                        record.cancelled.add(record.by_id[message_id].number)
            await self.pause()

    def _book(self, service: ciphermq.Service, record: Bookings) -> None:
        account = self.choices.choice(("a", "a", "b", None))
        holds = account is not None and self.choices.random() < 0.6
        booking = Booking(len(record.by_id), account, holds, self.choices.random() < 0.4)
        with closing(sqlite3.connect(self.file)) as db:
            on_reject: Any = "hold" if holds else "continue"
            message_id = service.send(db, booking, to=BILLING, key=account, on_reject=on_reject)
            db.commit()
            record.by_id[message_id] = booking
        self.world.happened("commits a booking", f"{booking.number} of {account}, {on_reject}")

    def retry_rejected(self) -> None:
        with ciphermq.Outbox(self.file, plaintext=True) as outbox:
            store = store_of(outbox)
            listed = store.read(rejected_messages.listed(now_ms()))
            asked = outcomes.by_row(each.message_id for each in listed)
            count = store.write(outcomes.retry_rejected(asked.items(), now_ms()))
        self.world.timeline.counts["rejected bookings sent again"] += count


class _Billing(_Program):
    is_repaired = False

    def define(self, service: ciphermq.Service) -> None:
        @service.on_start
        def create_table(db: sqlite3.Connection) -> None:
            db.execute("CREATE TABLE IF NOT EXISTS effects (number)")

        @service.handler(senders=SHOP)
        def book(booking: Booking, db: sqlite3.Connection, message: ciphermq.Message) -> None:
            db.execute("INSERT INTO effects VALUES (?)", [booking.number])
            if booking.is_too_new and not self.is_repaired:
                message.reject()


@with_an_honest_broker
def a_rejected_message_survives_the_loss_of_its_dead_letter(ledger: Ledger) -> Iterator[str]:
    """The message takes effect once, and then its payload is deleted.

    A cancelled message may take effect.
    """
    record = ledger.record(Bookings)
    if record.effects is None:
        return
    for each in record.by_id.values():
        times = record.effects.count(each.number)
        if times > 1 or not (times or each.number in record.cancelled):
            yield f"booking {each.number} had its effect {times} times"
    if record.payloads_left:
        yield f"the sender still keeps {record.payloads_left} payloads"


@with_an_honest_broker
def nothing_overtakes_a_message_that_holds_its_key(ledger: Ledger) -> Iterator[str]:
    """Only its cancellation lets its key go on without it."""
    record = ledger.record(Bookings)
    bookings = list(record.by_id.values())
    ended = set(record.cancelled)
    for number in record.effects or ():
        ended.add(number)
        for each in bookings[:number]:
            if each.holds and each.account == bookings[number].account and each.number not in ended:
                yield f"booking {number} has overtaken booking {each.number}"


def _with_effects(ledger: Ledger, *effects: int) -> None:
    record = ledger.record(Bookings)
    record.by_id = {str(n): Booking(n, "a", holds=True, is_too_new=True) for n in (0, 1)}
    record.effects = list(effects)


@breach_of(a_rejected_message_survives_the_loss_of_its_dead_letter)
def _lost_with_the_disk(ledger: Ledger) -> None:
    _with_effects(ledger, 0)


@breach_of(a_rejected_message_survives_the_loss_of_its_dead_letter)
def _kept_after_its_effect(ledger: Ledger) -> None:
    _with_effects(ledger, 0, 1)
    ledger.record(Bookings).payloads_left = 1


@breach_of(nothing_overtakes_a_message_that_holds_its_key)
def _redriven_behind_its_successor(ledger: Ledger) -> None:
    _with_effects(ledger, 1, 0)
