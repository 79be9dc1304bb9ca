"""A backlog leaves the application its connections, and the service warns if it can't."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack

import asyncpg
import psycopg_pool
import pytest
import sqlalchemy

from ciphermq import Service
from ciphermq.client.receiving.calls import rebalancing
from ciphermq.service.call_slots import SERVICE_SPARE_CALLS, CallSlots, HandlerSlots, most_calls
from service.helpers.handler_stacks import Stack
from service.helpers.tenancy import tenant_on
from support.waiting import until_async

pytestmark = pytest.mark.extended

WAITING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = '{}'"
OF_POOL = "half of the application's pool"
OF_ROLE = "half of its role's connection limit"


@pytest.mark.parametrize("seed", range(20))
def test_a_call_waits_only_while_its_handler_has_no_slot(seed):
    choices, slots = random.Random(seed), CallSlots()
    sharing = [HandlerSlots(uses_spare=True) for _ in range(4)]
    explicit = HandlerSlots(uses_spare=False)
    calls = []
    for _ in range(300):
        if calls and choices.random() < 0.45:
            slots.leave(*calls.pop(choices.randrange(len(calls))))
        else:
            handler = choices.choice([*sharing, explicit])
            calls.append((handler, slots.enter(handler)))
        running = [each for each, admission in calls if admission is None or admission.done()]
        waiting = [each for each, admission in calls if admission and not admission.done()]
        spare = sum(max(running.count(each) - 1, 0) for each in sharing)
        assert spare <= SERVICE_SPARE_CALLS
        assert explicit not in waiting
        assert all(each in running and spare == SERVICE_SPARE_CALLS for each in waiting)


@pytest.mark.parametrize(
    ("concurrencies", "most"), [([], 0), ([None], 4), ([None] * 5, 8), ([None, 6, None], 11)]
)
def test_the_most_calls_count_the_spare_slots_once(concurrencies, most):
    assert most_calls(concurrencies) == most


class TopicWorker:
    """A service whose calls wait for an advisory lock, with a handler for each topic."""

    def __init__(self, name, broker, topics):
        self.stack = Stack(name)
        self.service = Service("billing", database="unused.db", identity=broker.identity("billing"))
        self.started = []
        for topic, concurrency in topics.items():
            handler = self.stack.handler(self._handler(topic))
            self.service.handler(senders="shop", topic=topic, concurrency=concurrency)(handler)

    def _handler(self, topic):
        async def handle(payload, db, message):
            self.started.append(topic)
            await self.stack.execute(db, "SELECT pg_advisory_xact_lock_shared(1)")
            await self.stack.execute(db, "INSERT INTO backends VALUES (pg_backend_pid())")

        return handle

    async def start(self, database, exits):
        where = await self.stack.database(database, exits)
        await exits.enter_async_context(self.service.lifespan(database=where))
        exits.callback(database.execute, "SELECT pg_advisory_unlock_all()")
        await until_async(lambda: self.service.why_not_ready() is None)

    def waiting_calls(self):
        return len(self.service._runner.database.call_slots._waiting)


async def send(shop, topic, count):
    def commit():
        with shop.transaction() as db:
            for _ in range(count):
                shop.send(db, b"job", to="billing", topic=topic)

    await asyncio.to_thread(commit)


@pytest.fixture
def locked(database):
    database.execute("CREATE TABLE backends (pid integer); SELECT pg_advisory_lock(1)")
    return database


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async", "django"])
async def test_handlers_have_one_call_each_and_share_three(name, locked, broker, shop):
    worker = TopicWorker(name, broker, {"a": None, "b": None, "c": None, "fixed": 2})
    async with AsyncExitStack() as exits:
        await worker.start(locked, exits)
        await send(shop, "a", 20)
        await until_async(lambda: worker.started == ["a"] * 4)
        for topic in ("b", "c", "fixed"):
            await send(shop, topic, 20)
        await until_async(lambda: worker.waiting_calls() == 6 and len(worker.started) == 8)
        assert sorted(worker.started) == [*"aaaabc", "fixed", "fixed"]

        await until_async(lambda: len(locked.rows(WAITING.format(locked.name))) == 8)
        locked.execute("SELECT pg_advisory_unlock_all()")
        await until_async(lambda: locked.rows("SELECT count(*) FROM backends") == [(80,)])
    # Fourteen threads or tasks have made calls, but none has kept a connection for itself.
    assert locked.rows("SELECT count(DISTINCT pid) FROM backends") == [(8,)]


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async"])
async def test_another_worker_gets_the_jobs_that_wait_for_a_spare_slot(
    name, locked, broker, shop, monkeypatch
):
    monkeypatch.setattr(rebalancing, "_INTERVAL", 0.05)
    busy = TopicWorker(name, broker, {"a": None, "b": None})
    added = TopicWorker(name, broker, {"b": None})
    async with AsyncExitStack() as exits:
        await busy.start(locked, exits)
        await send(shop, "a", 4)
        await until_async(lambda: len(busy.started) == 4)
        await send(shop, "b", 3)
        await until_async(lambda: busy.waiting_calls() == 2)
        await added.start(locked, exits)
        await until_async(lambda: added.started == ["b", "b"])
        assert busy.started == [*"aaaab"]


@pytest.mark.parametrize(("limit", "warns"), [(15, True), (16, False), (-1, False)])
async def test_a_small_connection_limit_gets_a_warning(
    limit, warns, database, broker, shop, caplog
):
    async with tenant_on("url async", database, broker, shop) as tenant:
        tenant.alter_role(f"CONNECTION LIMIT {limit}")
        await tenant.start()
        await tenant.ready()
    assert caplog.text.count(OF_ROLE) == warns


@pytest.mark.parametrize(("size", "warns"), [(9, True), (10, False)])
@pytest.mark.parametrize("library", ["psycopg", "asyncpg", "sqlalchemy"])
async def test_a_small_pool_gets_a_warning(library, size, warns, database, broker, caplog):
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    def plain(payload: bytes, db):
        pass

    async def awaiting(payload: bytes, db):
        pass

    for topic in ("a", "b"):
        service.handler(senders="shop", topic=topic)(awaiting if library == "asyncpg" else plain)
    async with AsyncExitStack() as exits:
        if library == "psycopg":
            pool = psycopg_pool.ConnectionPool(database.url, min_size=1, max_size=size, open=False)
        elif library == "asyncpg":
            pool = await asyncpg.create_pool(database.url, min_size=0, max_size=size)
            exits.callback(pool.terminate)
        else:
            url = database.url.replace("postgresql:", "postgresql+psycopg:")
            pool = sqlalchemy.create_engine(url, pool_size=2, max_overflow=size - 2)
            exits.callback(pool.dispose)
        await exits.enter_async_context(service.lifespan(database=pool))
    assert caplog.text.count(OF_POOL) == warns
