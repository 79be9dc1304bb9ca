"""What the temporary broker does for an application's test of its service."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time

import asyncpg
import freezegun
import pytest
import time_machine
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from ciphermq import Message, Service
from ciphermq.errors import UsageError, WaitTimeout
from ciphermq.testing import TemporaryBroker
from support.queues.services import Order, billing_service, place
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended


@pytest.fixture
def billing(file, broker):
    service = billing_service()

    @service.handler(senders="shop", max_size=100)
    def handle(order: Order, db, message: Message):
        if order.id == 13:
            message.reject("unlucky")

    broker.run(service, database=file)
    return service


@pytest.mark.parametrize(
    ("sender", "payload", "named"),
    [
        ("web-shop", '{"id": 1}', "from web-shop .*sender-not-allowed.*`senders`"),
        ("shop", '{"id": 13}', "unlucky"),
        ("shop", " " * 101, "batch-too-large.*`max_size`"),
    ],
    ids=["sender", "rejected", "size"],
)
def test_each_dead_letter_is_raised_once(sender, payload, named, broker, billing):
    for _ in range(2):
        broker.connect_sync(sender).sender("billing").send(payload)
        with pytest.raises(AssertionError, match=named):
            broker.wait_until_idle()
        broker.wait_until_idle()
    broker.connect_sync(sender).sender("billing").send(payload)
    broker.wait_until_idle(allow_errors=True)
    broker.wait_until_idle()


def test_a_dead_letter_behind_an_exchange_is_raised(broker, billing):
    client = broker.connect_sync("billing")
    client.declare_queue("failed")
    client.update_queue("billing", dead_letter_exchange="", dead_letter_key="failed")
    broker.connect_sync("shop").sender("billing").send('{"id": 13}')
    with pytest.raises(AssertionError, match="unlucky"):
        broker.wait_until_idle()


def test_a_dead_letter_is_not_raised_after_its_exception(broker, billing):
    broker.connect_sync("shop").sender("billing").send("no JSON")
    with pytest.raises(Exception, match="JSON"):
        broker.wait_until_idle()
    broker.wait_until_idle()


def test_a_service_that_is_not_accepted_is_raised_at_once(file, broker, billing):
    broker.run(other := Service("stock", database="unused.db"), database=file.with_name("stock.db"))
    place(other, 1)
    with pytest.raises(AssertionError, match="from stock"):
        broker.wait_until_idle()


@pytest.mark.long
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("kind", ["engine", "sessions", "listener"])
def test_an_async_engine_works_in_every_event_loop(driver, kind, database, broker):
    engine = create_async_engine(database.url.replace("postgresql", f"postgresql+{driver}", 1))
    pool, service, got = engine.pool, Service("billing", database="unused.db"), []
    if kind == "listener":
        event.listen(engine.sync_engine, "connect", lambda *_: None)

    @service.handler(senders="billing")
    async def handle(number: int, db):
        got.append(await db.scalar(text(f"SELECT {number}")))

    async def send(number):
        async with service.transaction() as db:
            await service.send_async(db, number, to="billing")

    broker.run(service, database=async_sessionmaker(engine) if kind == "sessions" else engine)
    for number in range(3):
        asyncio.run(send(number))
        broker.wait_until_idle()
    assert got == [0, 1, 2]
    service.stop()
    until(lambda: engine.pool is pool)


async def test_a_pool_of_asyncpg_is_refused_with_its_remedy(database, broker):
    async with asyncpg.create_pool(database.url, min_size=0) as pool:
        with pytest.raises(UsageError, match="lifespan"):
            broker.run(Service("billing", database="unused.db"), database=pool)


def own_jobs(broker, database):
    """A running service that handles its own messages, and the list of what it has handled."""
    service = Service("billing", database="unused.db")
    handled = []

    @service.handler(senders="billing")
    def handle(order: Order, db):
        handled.append(order.id)

    broker.run(service, database=database)
    return service, handled


@pytest.mark.long
def test_an_uncommitted_send_is_not_idle(where, broker):
    service, handled = own_jobs(broker, where)
    for number in range(2):
        with service.transaction() as db:
            broker.wait_until_idle()
            service.send(db, Order(number), to="billing")
            with pytest.raises(WaitTimeout, match=r"not committed.*InlineBroker"):
                broker.wait_until_idle(timeout=0.1)
        broker.wait_until_idle()
    assert handled == [0, 1]


@pytest.mark.long
def test_a_running_commit_hook_is_not_idle(database, broker):
    engine = create_engine(database.url.replace("postgresql", "postgresql+psycopg", 1))
    service = Service("billing", database="unused.db")
    begun = threading.Event()
    may_end = threading.Event()

    @service.handler(senders="shop")
    def handle(order: Order, db):
        event.listen(db, "after_commit", lambda _: begun.set() or may_end.wait(TIMEOUT))

    broker.run(service, database=sessionmaker(engine))
    broker.connect_sync("shop").sender("billing").send('{"id": 1}')
    assert begun.wait(TIMEOUT)
    with pytest.raises(WaitTimeout):
        broker.wait_until_idle(timeout=0.5)
    may_end.set()
    broker.wait_until_idle()


def test_a_message_between_two_attempts_is_not_idle(file, broker):
    service = Service("billing", database="unused.db")
    calls = []

    @service.handler(senders="shop")
    def handle(order: Order, db, message: Message):
        calls.append(order.id)
        if len(calls) == 1:
            message.nack(delay=0.5)

    broker.run(service, database=file)
    broker.connect_sync("shop").sender("billing").send('{"id": 1}')
    broker.wait_until_idle(allow_errors=True)
    assert calls == [1, 1]


@pytest.mark.long
@pytest.mark.parametrize(
    "setting",
    [freezegun.freeze_time, lambda day: time_machine.travel(day, tick=False)],
    ids=["freezegun", "time-machine"],
)
def test_a_set_clock_stops_no_message_and_no_timeout(setting, where):
    with setting("2020-03-01"), TemporaryBroker() as broker:
        service, handled = own_jobs(broker, where)
        place(service, 1)
        broker.wait_until_idle()
        with setting("2050-03-01"):
            place(service, 2)
            broker.wait_until_idle()
        assert handled == [1, 2]
        place(service, 3, to="nobody")
        with pytest.raises(WaitTimeout, match="nobody"):
            broker.wait_until_idle(timeout=0.1)


@pytest.mark.parametrize("tick", [True, False])
def test_time_machine_ends_a_delay(tick, file):
    with (
        time_machine.travel(time.time(), tick=tick) as traveller,
        TemporaryBroker() as broker,
    ):
        service, handled = own_jobs(broker, file)
        place(service, 1, delay=200)
        place(service, 2)
        broker.wait_until_idle()
        assert handled == [2]
        traveller.shift(290)
        broker.wait_until_idle()
        assert handled == [2, 1]


@pytest.mark.long
def test_a_broker_starts_after_the_first_of_its_process_ran_under_freezegun():
    program = """
import freezegun
from ciphermq.testing import TemporaryBroker
with freezegun.freeze_time("2020-03-01"), TemporaryBroker():
    pass
with TemporaryBroker() as broker:
    print(broker.identity("shop").name)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "shop\n"
