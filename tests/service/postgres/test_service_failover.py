"""A service finds the new primary of its PostgreSQL, or exits."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from ciphermq import Service
from ciphermq.database import login
from ciphermq.database.application import ApplicationSide
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.database.schema import TableSet
from ciphermq.errors import InboxError, StoreError
from ciphermq.service.call_slots import CallSlots
from ciphermq.service.postgres import database as postgres
from ciphermq.service.postgres import own_pool
from service.helpers.handler_stacks import Stack
from support.queues.services import place
from support.sql.databases import DRIVERS, application
from support.sql.failover import replicated
from support.waiting import until

pytestmark = pytest.mark.extended

TABLES = TableSet("notes", ["CREATE TABLE ciphermq_notes (n text)"], failure=StoreError)


@pytest.fixture
def pair():
    with replicated(synchronous=False) as made:
        made.sql("CREATE TABLE invoices (id text)")
        yield made


def billing(stack, broker):
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    async def bill(payload, db, message):
        await stack.execute(db, f"INSERT INTO invoices VALUES ('{json.loads(payload)['id']}')")

    service.handler(senders="shop")(stack.handler(bill))
    return service


async def billed(shop, *numbers):
    sent = await asyncio.to_thread(place, shop, *numbers)
    await asyncio.to_thread(until, lambda: all(shop.state(it).status == "done" for it in sent))


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async", "engine psycopg", "pool asyncpg async"])
async def test_a_switchover_that_keeps_the_connections_needs_no_person(name, pair, broker, shop):
    stack = Stack(name)
    url = pair.url() + "?target_session_attrs=read-write" * (stack.kind != "url")
    if stack.is_alchemy:  # SQLAlchemy has a notation of its own for several hosts
        login_part, hosts = pair.url().removesuffix("/postgres").split("@")
        url = f"{login_part}@/postgres?host={hosts.replace(',', '&host=')}&{url.split('?')[1]}"
    async with AsyncExitStack() as exits:
        database = await stack.database(SimpleNamespace(url=url), exits)
        service = billing(stack, broker)
        await exits.enter_async_context(service.lifespan(database=database))
        await billed(shop, *range(8))
        await asyncio.to_thread(pair.switch_over, keep_connections=True)
        await billed(shop, 8, 9)
    assert pair.sql("SELECT count(*), count(DISTINCT id) FROM invoices") == [(10, 10)]


@pytest.mark.long
async def test_a_service_whose_pool_stays_read_only_exits(pair, broker, shop, monkeypatch):
    monkeypatch.setattr(postgres, "SERVICE_STALE_POOL", 0.2)
    stack = Stack("pool psycopg")
    service = billing(stack, broker)
    pool = await stack.database(SimpleNamespace(url=pair.url()), None)
    running = asyncio.create_task(service.run(database=pool))
    await billed(shop, 1)
    await asyncio.to_thread(pair.switch_over, keep_connections=True)
    await asyncio.to_thread(place, shop, 2)
    with pytest.raises(InboxError, match="target_session_attrs"):
        await running


@pytest.mark.parametrize("name", ["url", "url async"])
async def test_a_pool_leaves_a_primary_that_has_gone_silent(name, pair, broker, monkeypatch):
    monkeypatch.setattr(own_pool, "SERVICE_SILENT_CONNECTION", 1.0)
    monkeypatch.setattr(login, "DATABASE_CONNECT", 2.0)
    stack, pool = Stack(name), own_pool.OwnPool(pair.url(), CallSlots())

    async def write():
        async with stack.inside(
            pool.borrow_async() if stack.is_async else pool.borrow()
        ) as borrowed:
            block = borrowed.transaction_async() if stack.is_async else borrowed.transaction()
            async with stack.inside(block) as db:
                await stack.execute(db, "INSERT INTO invoices VALUES ('a')")

    async def written():
        await (write() if stack.is_async else asyncio.to_thread(stack.call, write()))

    async with pool.pooling(1):
        await written()
        pair.catch_up()
        (former := pair.primary).freeze()
        try:
            pair.promote()
            with pytest.raises(StoreError) as raised:
                await written()
            assert raised.value.temporary
            await written()
        finally:
            former.thaw()
    assert pair.sql("SELECT count(*) FROM invoices") == [(2,)]


def test_a_connection_that_only_reads_leaves_a_former_primary(pair):
    own, read = OwnConnection(pair.url(), TABLES), "SELECT count(*) FROM invoices"
    own.create_tables()
    assert [own.read(query(read)) for _ in range(2)] == [[(0,)]] * 2
    pair.switch_over(keep_connections=True)
    pair.sql("INSERT INTO invoices VALUES ('new')")
    assert own.read(query(read)) == [(1,)]
    own.close()


@pytest.fixture(scope="module")
def synchronous():
    with replicated(synchronous=True) as made:
        made.sql(TABLES.sql())
        made.sql("ALTER ROLE CURRENT_USER SET synchronous_commit = off")
        made.sql("ALTER ROLE CURRENT_USER SET client_min_messages = error")
        made.cut_off()
        yield made


@pytest.mark.parametrize("driver", [*DRIVERS, "own"])
async def test_a_commit_waits_for_the_standby_and_fails_if_that_is_cancelled(driver, synchronous):
    url, insert = synchronous.primary.url(), "INSERT INTO ciphermq_notes VALUES ('a')"

    async def write():
        if driver == "own":
            return await OwnConnection(url, TABLES).run_async(query(insert))
        side = ApplicationSide(TABLES)
        async with application(driver, url) as app:
            begin = side.transaction if app.blocking else side.transaction_async
            async with app.inside(begin(app.connection)):
                await app.execute("SET LOCAL synchronous_commit = off")
                return await app.execute(insert)

    writing = asyncio.create_task(write())
    await asyncio.to_thread(until, lambda: synchronous.waiting_commits() or writing.done())
    for pid in synchronous.waiting_commits():
        synchronous.sql(f"SELECT pg_cancel_backend({pid})")
    with pytest.raises(StoreError, match="standby") as raised:
        await writing
    assert raised.value.temporary
