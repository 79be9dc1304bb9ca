"""Two `Service`s on SQLite: a shop sends orders, and billing answers each with an invoice.

Their plain handlers run in threads, so these seeds also have the blocking receiver.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Final

import ciphermq
from ciphermq.errors import CipherMQError
from simulation.applications import Application
from simulation.features import Feature
from simulation.ledger import MARK, Ledger
from simulation.plan import Plan
from simulation.promises import breach_of, with_an_honest_broker
from simulation.runtime.network import ADDRESS
from simulation.world import World

_SHOP: Final = "shop"
_BILLING: Final = "billing"
_MAX_TRIES: Final = 3


@dataclass
class Order:
    number: int
    is_poison: bool
    secret: str = MARK.hex()


@dataclass
class Books:
    """What both databases have in the end, by the orders' numbers."""

    poison: set[int] = field(default_factory=set)
    states: dict[int, str] = field(default_factory=dict)
    """The status of each committed order's message."""
    effects: dict[str, Counter[int]] = field(default_factory=dict)
    """How often each service has committed an effect of the order."""


class Services(Feature):
    share = 0.03
    broker = "honest"
    only_with = ()

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return replace(plan, senders=(), receivers=())

    def identities(self) -> Iterable[str]:
        return _SHOP, _BILLING

    async def set_up(self) -> None:
        async with Application(self.world, _BILLING).connected() as client:
            await client.register_key()
            await client.update_queue(_BILLING, max_tries=_MAX_TRIES)
        self.world.queues += _SHOP, _BILLING

    def programs(self) -> Iterable[Application]:
        self._programs = Shop(self.world, _SHOP), Billing(self.world, _BILLING)
        return self._programs

    async def operate(self) -> None:
        """Lose the orders that wait, now and then."""
        await asyncio.sleep(self.choices.random() * self.world.plan.seconds)
        if self.chance(0.5):
            try:
                async with Application(self.world, _BILLING).connected() as client:
                    self.world.happened("purges orders", str(await client.purge(_BILLING)))
            except CipherMQError as error:
                self.world.happened("can't purge", type(error).__name__)

    def allows(self, error: BaseException, machine: str) -> bool:
        return isinstance(error, HandlerBug)

    async def conclude(self) -> None:
        books, (shop, _) = self.world.ledger.record(Books), self._programs
        service = ciphermq.Service(_SHOP, database=shop.file)
        for number, message_id in shop.rows("SELECT number, message FROM orders"):
            books.states[number] = service.state(message_id).status
            self.world.timeline.counts[f"orders {books.states[number]}"] += 1
        for each in self._programs:
            books.effects[each.name] = Counter(row[0] for row in each.rows("SELECT * FROM effects"))


class ServiceProgram(Application):
    """Runs a new `Service` in each life."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.file = world.directory / f"{name}.db"
        self._has_tables = False
        self._resend_after = self.choices.choice((0.4, 2))

    def define(self, service: ciphermq.Service) -> None:
        """Give it its handler."""

    async def beside(self, service: ciphermq.Service) -> None:
        """Work while it runs."""

    def rows(self, query: str) -> list[tuple[int, str]]:
        with closing(sqlite3.connect(self.file)) as db:
            return db.execute(query).fetchall()

    def unfinished(self) -> str | None:
        if self._has_tables and not self.rows("SELECT 1 FROM ciphermq_outbox_waiting LIMIT 1"):
            return None
        return f"{self.name} lacks receipts"

    async def work(self) -> None:
        receipts = ciphermq.Receipts(resend_after=self._resend_after, max_attempts=None)
        service = ciphermq.Service(self.name, database=self.file, receipts=receipts)
        service.on_start(self._create_tables)
        self.define(service)
        identity, url = self.world.deployment.identity(self.name), "cmq://{}:{}".format(*ADDRESS)
        options = {"request_timeout": 5, "close_timeout": 2, "options": self.settings.link}
        # Not `Service.run`, which would take the real process's signals.
        with service._running(None, identity, url, **options) as runner:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(runner.run(None))
                await asyncio.wait((runner.opened,))
                await self.beside(service)

    def _create_tables(self, db: sqlite3.Connection) -> None:
        db.execute("CREATE TABLE IF NOT EXISTS effects (number)")
        db.execute("CREATE TABLE IF NOT EXISTS orders (number, message)")
        self._has_tables = True


class Shop(ServiceProgram):
    _placed = 0

    def define(self, service: ciphermq.Service) -> None:
        @service.handler(senders=_BILLING)
        def note_invoice(order: Order, db: sqlite3.Connection) -> None:
            db.execute("INSERT INTO effects VALUES (?)", [order.number])

    async def beside(self, service: ciphermq.Service) -> None:
        while self.world.busy and self._placed < self.world.plan.messages:
            self._placed += 1
            order = Order(self._placed, is_poison=self.choices.random() < 0.1)
            if order.is_poison:
                self.world.ledger.record(Books).poison.add(order.number)
            with closing(sqlite3.connect(self.file)) as db:
                message_id = service.send(db, order, to=_BILLING)
                db.execute("INSERT INTO orders VALUES (?, ?)", [order.number, message_id])
                if self.choices.random() < 0.9:
                    db.commit()
            await self.pause()


class Billing(ServiceProgram):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._key = self.choices.choice((None, lambda order: order.number % 3))
        self._failures: Counter[int] = Counter()

    def define(self, service: ciphermq.Service) -> None:
        @service.handler(senders=_SHOP, key=self._key)
        def bill(order: Order, db: sqlite3.Connection) -> None:
            db.execute("INSERT INTO effects VALUES (?)", [order.number])
            service.send(db, order, to=_SHOP)
            luck = self.choices.random() if self.world.busy else 1
            if luck < 0.05:
                raise ciphermq.Requeue("an outage")
            if order.is_poison or (luck < 0.3 and self._failures[order.number] < _MAX_TRIES - 1):
                self._failures[order.number] += 1
                raise HandlerBug


class HandlerBug(Exception):
    """A handler's own error."""


@with_an_honest_broker
def a_services_message_has_its_effect_once_or_is_rejected(ledger: Ledger) -> Iterator[str]:
    """Only a message that always fails is rejected, and what was rolled back has no effect."""
    books = ledger.record(Books)
    for number, status in books.states.items():
        if status != ("rejected" if number in books.poison else "done"):
            yield f"order {number} is {status}"
    expected = Counter(number for number in books.states if number not in books.poison)
    for name, effects in books.effects.items():
        for number in sorted((effects - expected) + (expected - effects)):
            yield f"order {number} had its effect {effects[number]} times at {name}"


@breach_of(a_services_message_has_its_effect_once_or_is_rejected)
def _billed_twice(ledger: Ledger) -> None:
    ledger.record(Books).states[1] = "done"
    ledger.record(Books).effects[_BILLING] = Counter([1, 1])


@breach_of(a_services_message_has_its_effect_once_or_is_rejected)
def _rejected_too_early(ledger: Ledger) -> None:
    ledger.record(Books).states[1] = "rejected"
