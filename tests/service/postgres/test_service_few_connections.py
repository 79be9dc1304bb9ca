"""A service takes a bounded number of connections, returns them, and works with few."""

from __future__ import annotations

import asyncio
import math
import os
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from ciphermq import Service
from ciphermq.database import shortage
from ciphermq.service import call_slots
from ciphermq.service.postgres import own_pool
from service.helpers.handler_stacks import Stack
from service.helpers.tenancy import tenant_on
from support.queues.services import count_of, place
from support.sql.databases import url_of
from support.sql.postgres import pgbouncer
from support.waiting import scaled, until, until_async

pytestmark = pytest.mark.extended

# The reference documents these numbers of connections.
KEPT = 2
LEAST = 3
BESIDE_CALLS = 4

WAITS = "wait_event = 'advisory'"
FAILED = 'failed_attempts_total{queue="billing"}'


def block_calls(tenant):
    tenant.statement = "SELECT pg_advisory_xact_lock_shared(1)"
    tenant.database.execute("SELECT pg_advisory_lock(1)")


def unblock_calls(tenant):
    tenant.database.execute("SELECT pg_advisory_unlock_all()")


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in ("url", "url async", "django")),
        *((name, {}) for name in ("engine psycopg2", "pool asyncpg async")),
        ("url", {"batch": 4}),
        ("url async", {"key": str}),
    ],
)
async def test_the_least_connections_serve_any_concurrency(name, options, database, broker, shop):
    async with tenant_on(name, database, broker, shop) as tenant:
        tenant.alter_role(f"CONNECTION LIMIT {LEAST}")
        await tenant.start(concurrency=8, **options)
        await tenant.ready()
        await tenant.service.metrics()
        await tenant.order(*range(16))
        await tenant.billed(*range(16))
        assert count_of(tenant.service, FAILED) <= 1


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async"])
async def test_the_wait_for_a_connection_is_no_part_of_the_timeout(name, database, broker, shop):
    async with tenant_on(name, database, broker, shop) as tenant:
        tenant.alter_role(f"CONNECTION LIMIT {LEAST + 1}")
        tenant.statement = "SELECT pg_sleep(0.4)"
        await tenant.start(concurrency=16, timeout=4)
        await tenant.ready()
        await tenant.order(*range(1, 17))
        await tenant.billed(*range(1, 17))
        assert count_of(tenant.service, FAILED) == 0


@pytest.mark.parametrize("name", ["url", "url async"])
async def test_a_stop_ends_waiting_calls_and_frees_their_slots(name, database, broker, shop):
    async with tenant_on(name, database, broker, shop) as tenant:
        block_calls(tenant)
        await tenant.start(concurrency=3)
        await tenant.ready()
        slots = tenant.service._runner.database.call_slots
        (worker,) = tenant.service._runner._workers
        slots.pool_size = lambda: 1
        await tenant.order(1, 2, 3)
        await tenant.until(lambda: tenant.calls and len(slots._waiting) == 2)
        tenant.service.stop()
        await tenant.until(lambda: not slots._waiting)
        unblock_calls(tenant)
        await tenant.running
        assert len(tenant.invoices()) == 1
        assert not slots._running
        assert not worker._schedulers[-1].calls


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async", "django"])
async def test_connections_grow_to_the_most_and_go_back(name, database, broker, shop, monkeypatch):
    monkeypatch.setattr(call_slots, "SERVICE_FEWER_CALLS", 0.0)
    monkeypatch.setattr(shortage, "SERVICE_IDLE_CONNECTION", 0.5)
    monkeypatch.setattr(own_pool, "SERVICE_SILENT_CONNECTION", 2.0)
    async with tenant_on(name, database, broker, shop) as tenant:
        tenant.alter_role(f"CONNECTION LIMIT {LEAST + 1}")
        block_calls(tenant)
        await tenant.start(concurrency=4)
        await tenant.ready()
        await tenant.order(*range(8))
        slots = tenant.service._runner.database.call_slots
        await tenant.until(lambda: tenant.connections(WAITS) and slots.limit < 4)
        tenant.alter_role("CONNECTION LIMIT -1")
        await tenant.until(lambda: len(tenant.connections(WAITS)) == 4)
        unblock_calls(tenant)
        await tenant.billed(*range(8))
        await tenant.until(lambda: len(tenant.connections()) == KEPT)


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async", "django"])
async def test_a_refused_login_closes_all_idle_connections(name, database, broker, shop):
    async with tenant_on(name, database, broker, shop) as tenant:
        block_calls(tenant)
        await tenant.start(concurrency=4)
        await tenant.order(*range(8))
        await tenant.until(lambda: len(tenant.connections(WAITS)) == 4)
        of_calls = set(tenant.connections(WAITS))
        unblock_calls(tenant)
        await asyncio.to_thread(broker.wait_until_idle, tenant.service, allow_errors=True)
        # A count of all connections could include one that is closing, whose slot would be free.
        tenant.alter_role(f"CONNECTION LIMIT {len(of_calls)}")
        await tenant.service.metrics()  # needs a further connection
        await tenant.until(lambda: not of_calls & set(tenant.connections()), seconds=scaled(20))


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async", "django"])
async def test_a_busy_service_has_four_connections_beside_its_calls(name, database, broker, shop):
    async with tenant_on(name, database, broker, shop) as tenant:
        await tenant.start(concurrency=3)
        await tenant.order(0)
        await tenant.billed(0)
        block_calls(tenant)
        await tenant.order(*range(1, 7))
        await tenant.until(lambda: len(tenant.connections(WAITS)) == 3)
        await tenant.service.metrics()
        try:  # a login or a logout may be under way, but no idle connection expires so soon
            await tenant.until(
                lambda: len(tenant.connections()) == 3 + BESIDE_CALLS, seconds=scaled(15)
            )
        finally:
            unblock_calls(tenant)


async def test_a_service_without_handlers_keeps_one_connection(database, broker, shop, monkeypatch):
    monkeypatch.setattr(shortage, "SERVICE_IDLE_CONNECTION", 0.1)
    async with tenant_on("url", database, broker, shop) as tenant:
        tenant.alter_role("CONNECTION LIMIT 2")
        await tenant.start(handles=False)
        await tenant.ready()
        await tenant.until(lambda: len(tenant.connections()) == 1)


def test_a_process_that_only_sends_keeps_no_connection(database, broker, monkeypatch):
    monkeypatch.setattr(shortage, "SERVICE_IDLE_CONNECTION", 0.1)
    service = Service("shop", database=database.url, identity=broker.identity("shop"))
    service.state(*place(service, 1))
    sessions = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
    until(lambda: database.rows(sessions) == [(1,)])


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "django"])
async def test_a_login_that_a_pooler_queues_gets_an_idle_connections_slot(
    name, database, broker, shop, monkeypatch, caplog
):
    release = shortage.ConnectionShortage.release_for_queued_login

    def check(self):
        """Only the regular check may notice first. Otherwise each call that ends late would hand
        its slot on, and no connection would become idle."""
        monkeypatch.setattr(shortage, "_QUEUED_LOGIN", 1.0)
        release(self)
        if "runs fewer calls" not in caplog.text:
            monkeypatch.setattr(shortage, "_QUEUED_LOGIN", math.inf)

    monkeypatch.setattr(shortage, "_QUEUED_LOGIN", math.inf)
    monkeypatch.setattr(shortage.ConnectionShortage, "release_for_queued_login", check)
    stack = Stack(name)
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    handled = set()

    @service.handler(senders="shop", concurrency=8)
    @stack.handler
    async def handle(payload, db, message):
        await stack.execute(db, "SELECT pg_sleep(0.1)")
        handled.add(message.id)

    async with AsyncExitStack() as exits:
        port = exits.enter_context(pgbouncer(database.server, "session", "default_pool_size = 4"))
        where = await stack.database(SimpleNamespace(url=url_of(database.name, port)), exits)
        await exits.enter_async_context(service.lifespan(database=where))
        await asyncio.to_thread(place, shop, *range(8))
        await until_async(lambda: len(handled) == 8)
        assert count_of(service, FAILED) == 0
    assert "runs fewer calls" in caplog.text


@pytest.mark.forks
def test_a_forked_child_does_not_wait_for_its_parents_login(monkeypatch):
    monkeypatch.setattr(shortage, "_QUEUED_LOGIN", 0)
    logins = shortage.ConnectionShortage()

    def login():
        if not (child := os.fork()):
            os._exit(logins.has_queued_login)
        return logins.has_queued_login, os.waitpid(child, 0)[1]

    assert logins.connect(login) == (True, 0)
