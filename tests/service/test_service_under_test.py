"""What the temporary broker does for an application's test of its service."""

from __future__ import annotations

import asyncio

import asyncpg
import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from ciphermq import Message, Service
from ciphermq.errors import UsageError
from support.services import Order, billing_service, place, until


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
