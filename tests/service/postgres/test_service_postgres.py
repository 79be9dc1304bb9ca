"""A service on PostgreSQL: each kind of pool, replicas, and outages."""

from __future__ import annotations

import asyncio
import secrets
import threading
from contextlib import AsyncExitStack
from functools import partial

import asyncpg
import psycopg_pool
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from ciphermq import PostgresInbox, PostgresOutbox, Service
from ciphermq.errors import InboxError, UsageError
from ciphermq.service.calls import worker
from ciphermq.service.postgres import database as postgres
from support.queues.services import (
    Order,
    bill,
    billing_service,
    count_of,
    dead_letters,
    invoices,
    place,
)
from support.sql.databases import url_of
from support.sql.postgres import PASSWORD, database_link
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PATH = {"options": "-csearch_path=own"}
SETTINGS = {"server_settings": {"search_path": "own"}}


async def pool_of(kind: str, url: str, stack: AsyncExitStack) -> object:
    """A way into the schema `own`."""
    if kind.endswith("url"):
        return f"{url}?options=-csearch_path%3Down"
    if kind == "asyncpg":
        return await stack.enter_async_context(asyncpg.create_pool(url, min_size=0, **SETTINGS))
    if kind == "pool":
        return psycopg_pool.ConnectionPool(url, kwargs=PATH, open=False)
    if kind == "async-pool":
        return psycopg_pool.AsyncConnectionPool(url, kwargs=PATH, open=False)
    if kind.startswith("async"):
        engine = create_async_engine(url.replace(":", "+asyncpg:", 1), connect_args=SETTINGS)
        stack.push_async_callback(engine.dispose)
        return async_sessionmaker(engine) if "session" in kind else engine
    engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1), connect_args=PATH)
    stack.callback(engine.dispose)
    return sessionmaker(engine) if "session" in kind else engine


KINDS = ("url", "pool", "engine", "session")


@pytest.mark.parametrize("kind", [*KINDS, *(f"async-{each}" for each in KINDS), "asyncpg"])
async def test_handlers_run_concurrently_on_each_kind_of_pool(kind, database, broker):
    database.execute("CREATE SCHEMA own; CREATE TABLE own.invoices (id integer)")
    service = Service("billing", database=database.url, identity=broker.identity("billing"))
    sql = sqlalchemy.text if kind.endswith(("engine", "session")) else str
    threads, tasks = threading.Barrier(2, timeout=TIMEOUT), asyncio.Barrier(2)

    def plain(order: Order, db):
        threads.wait()
        db.execute(sql(f"INSERT INTO invoices VALUES ({order.id})"))

    async def coroutine(order: Order, db):
        await tasks.wait()
        await db.execute(sql(f"INSERT INTO invoices VALUES ({order.id})"))

    service.handler(senders="billing")(coroutine if kind.startswith("async") else plain)
    async with AsyncExitStack() as stack:
        stack.callback(database.execute, "DROP SCHEMA own CASCADE")
        pool = await pool_of(kind, database.url, stack)
        await stack.enter_async_context(service.lifespan(database=pool))
        if kind.startswith("async"):
            async with service.transaction() as db:
                ids = [await service.send_async(db, Order(each), to="billing") for each in (1, 2)]
        else:
            ids = await asyncio.to_thread(place, service, 1, 2)
        await asyncio.to_thread(broker.wait_until_idle, service)
        assert sorted(database.rows("SELECT id FROM own.invoices")) == [(1,), (2,)]
        assert [service.state(each).status for each in ids] == ["done", "done"]
        assert database.rows("SELECT 1 FROM pg_tables WHERE schemaname = 'public'") == []


async def test_a_send_that_is_not_awaited_rolls_its_transaction_back(database, broker):
    service = Service("billing", database=database.url, identity=broker.identity("billing"))

    async def forgetful():
        async with service.transaction() as db:
            await db.execute("CREATE TABLE orders (id integer)")
            sends.append(service.send_async(db, Order(1), to="billing"))
            await service.send_async(db, Order(2), to="billing")

    sends = []
    async with service.lifespan():
        with pytest.raises(UsageError, match="not awaited"):
            await forgetful()
    sends[0].close()
    assert database.rows("SELECT to_regclass('orders')") == [(None,)]


@pytest.mark.long
def test_replicas_share_the_work_and_the_relay(database, broker):
    replicas = [billing_service(), billing_service()]
    for service in replicas:
        service.handler(senders="billing")(bill)
        broker.run(service, database=database.url)
    place(replicas[1], *range(10))
    broker.drop_connections()
    replicas[0].stop()
    place(replicas[1], *range(10, 20))
    broker.wait_until_idle()
    assert invoices(replicas[1]) == list(range(20))


@pytest.mark.long
async def test_a_service_waits_for_its_database_without_using_attempts(
    database, broker, shop, caplog, monkeypatch
):
    monkeypatch.setattr(postgres, "PostgresInbox", partial(PostgresInbox, timeout=2))
    service, begun, down = billing_service(), threading.Event(), threading.Event()
    eventually = partial(asyncio.to_thread, until)

    @service.handler(senders="shop")
    def handle(order: Order, db):
        begun.set()
        until(down.is_set)
        bill(order, db)

    async with database_link(database.server.port) as link:
        link.switch(None)
        url = url_of(database.name, link.port)
        task = asyncio.create_task(service.run(database=url, identity=broker.identity("billing")))
        try:
            await eventually(lambda: "waits for its database" in caplog.text)
            link.switch(database.server.port)
            place(shop, 1)
            await eventually(begun.is_set)
            link.switch(None)
            caplog.clear()
            down.set()
            await eventually(lambda: "waits for the queue" in caplog.text)
            await eventually(service.why_not_ready)
            link.switch(database.server.port)
            await asyncio.to_thread(broker.wait_until_idle, service)
            assert count_of(service, 'failed_attempts_total{queue="billing"}') == 0
        finally:
            service.stop()
            await task
    assert database.rows("SELECT id FROM invoices") == [(1,)]


async def test_postgresql_notices_a_failed_machine_within_minutes(database):
    service, show = Service("billing", database=database.url), "SHOW tcp_keepalives_idle"
    with service.transaction() as db:
        assert db.execute(show).fetchone() == ("30",)
    async with service.transaction() as db:
        assert await db.fetchval(show) == "30"


def test_a_role_that_may_create_no_table_needs_three_migrations(database, broker):
    role = f"role_{secrets.token_hex(6)}"
    for each in (PostgresInbox, PostgresOutbox, Service):
        database.execute(each.schema_sql())
    database.execute(
        f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}';"
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role};"
        f"REVOKE DELETE ON ciphermq_service_attempts FROM {role}"
    )
    url = url_of(database.name, database.server.port, user=role)
    with pytest.raises(InboxError, match="ciphermq_service_attempts"):
        broker.run(Service("billing", database=url), database=url)
    database.execute(f"GRANT DELETE ON ciphermq_service_attempts TO {role}")
    broker.run(Service("billing", database=url), database=url)


async def hang(order: Order, db):
    await asyncio.Event().wait()


@pytest.mark.long
def test_a_message_that_always_times_out_is_one_dead_letter(database, broker, shop, monkeypatch):
    monkeypatch.setattr(worker, "_ONE_HUNG", 1000)  # a busy machine is slow to cancel
    broker.connect_sync("billing").update_queue("billing", max_tries=1)
    service = billing_service()
    service.handler(senders="shop", timeout=1)(hang)
    broker.run(service, database=database.url)
    (message_id,) = place(shop, 1)
    broker.wait_until_idle(allow_errors=True, timeout=TIMEOUT)
    assert shop.state(message_id).status == "rejected"
    assert dead_letters(broker) == [("timeout", "")]


def test_the_claims_are_in_the_schema_of_the_inbox(database, broker):
    def start():
        member = Service("billing", database="unused.db")
        member.handler(senders="shop", transaction=False)(notify)
        broker.run(member, database=f"{database.url}?options=-csearch_path%3Da,public")
        broker._services[-1].close()

    def notify(order: Order):
        raise AssertionError("no message was sent")

    database.execute(PostgresInbox.schema_sql() + "CREATE SCHEMA a")
    try:
        start()
        find = "SELECT schemaname FROM pg_tables WHERE tablename = 'ciphermq_claims'"
        assert database.rows(find) == [("public",)]
        database.execute("SET search_path = a;" + Service.schema_sql(since=1))
        with pytest.raises(InboxError, match="claims is in the schema a, and the Inbox is in pub"):
            start()
    finally:
        database.execute("DROP SCHEMA a CASCADE")


def test_members_of_a_group_share_an_inbox_and_no_outbox(database, broker, shop):
    with PostgresInbox(database.url) as inbox:
        inbox.create_tables()
    database.execute(Service.schema_sql())
    database.execute("CREATE TABLE invoices (id integer); CREATE SCHEMA a; CREATE SCHEMA b")
    members = [Service(name, database=database.url) for name in "ab"]
    try:
        broker.connect_sync("shop").groups.create(
            "shop/work", [broker.identity(each.name).name for each in members]
        )
        for member in members:
            member.handler(senders="shop", group="shop/work")(bill)
            path = f"?options=-csearch_path%3D{member.name},public"
            broker.run(member, database=database.url + path)
        place(shop, 1, 2, to="shop/work")
        broker.wait_until_idle()
        assert invoices(members[0]) == [1, 2]
        find = "SELECT schemaname FROM pg_tables WHERE tablename = %s ORDER BY 1"
        assert database.rows(find, "ciphermq_inbox_schema") == [("public",)]
        assert database.rows(find, "ciphermq_service_schema") == [("public",)]
        assert database.rows(find, "ciphermq_outbox_schema") == [("a",), ("b",)]
    finally:
        for member in members:
            member.stop()
        until(lambda: all(each._runner is None for each in members))
        database.execute("DROP SCHEMA a, b CASCADE")
