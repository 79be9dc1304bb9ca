"""On a service's own connections, a new message's Inbox entry is sent together with ``BEGIN``."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import psycopg
import pytest

from ciphermq import Service
from ciphermq.client.inbox import postgres_tables
from ciphermq.errors import BatchTooOld
from service.helpers.handler_stacks import Stack
from support.queues.services import dead_letters, place
from support.waiting import until_async

pytestmark = pytest.mark.extended


class Billing:
    """A service with one connection for its calls, which runs `statement` in each call."""

    def __init__(self, name, broker, shop, monkeypatch):
        self.stack = Stack(name)
        self.service = Service("billing", database="unused.db", identity=broker.identity("billing"))
        self.statement = "SELECT 1"
        self.fails_once = False
        self.separate_entries = 0
        """The entries that have taken a round trip of their own."""
        self._shop = shop
        mark = postgres_tables.mark

        def counting(work, *args):
            self.separate_entries += len(work)
            return mark(work, *args)

        async def handle(payload, db, message):
            await self.stack.execute(db, self.statement)
            if self.fails_once:
                self.fails_once = False
                raise RuntimeError("the first attempt fails")

        monkeypatch.setattr(postgres_tables, "mark", counting)
        self.service.handler(senders="shop", concurrency=1)(self.stack.handler(handle))

    async def start(self, database, exits):
        where = await self.stack.database(database, exits)
        await exits.enter_async_context(self.service.lifespan(database=where))

    async def handle(self, count):
        """Send messages, wait for their receipts, and return how many entries went separately."""
        self.separate_entries = 0
        sent = await asyncio.to_thread(place, self._shop, *range(count))
        await until_async(lambda: all(self._shop.state(each).status == "done" for each in sent))
        return self.separate_entries


@pytest.mark.long
@pytest.mark.parametrize("name", ["url", "url async"])
async def test_the_entry_joins_begin_whatever_a_handler_does(
    name, database, broker, shop, monkeypatch, caplog
):
    billing = Billing(name, broker, shop, monkeypatch)
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        assert await billing.handle(8) == 1  # the first entry also checks the tables

        billing.fails_once = True  # after the rollback, psycopg deallocates all statements
        assert await billing.handle(1) == 1  # the second attempt
        assert await billing.handle(2) == 0

        billing.statement = "DEALLOCATE ciphermq_new_entry"
        assert await billing.handle(1) == 0
        billing.statement = "SELECT 1"
        assert await billing.handle(2) == 2
    assert database.rows("SELECT count(*) FROM ciphermq_inbox_done") == [(14,)]
    assert caplog.text.count("a handler failed") == 1
    assert "can't work now" not in caplog.text


@pytest.mark.parametrize("name", ["url", "url async"])
async def test_an_entry_that_waits_long_for_a_lock_is_no_outage(
    name, database, broker, shop, monkeypatch, caplog
):
    waiters = (
        "SELECT pid FROM pg_locks WHERE NOT granted AND relation = 'ciphermq_inbox_done'::regclass"
    )
    billing = Billing(name, broker, shop, monkeypatch)
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        await billing.handle(2)
        pool = billing.service._runner.database._pool
        with psycopg.connect(database.url) as other:
            other.execute("LOCK TABLE ciphermq_inbox_done IN SHARE MODE")
            handling = asyncio.create_task(billing.handle(1))

            def waiting():
                pids = {pid for (pid,) in other.execute(waiters)}
                return [each for each in pool._sessions.copy() if each.pid in pids]

            await until_async(waiting)
            (session,) = waiting()
            session.borrowed_at -= 3600
            assert not session.has_begun
            await pool._close_silent()
        assert await handling == 0  # a second attempt's entry would have gone separately
    assert "silent connection" not in caplog.text
    assert "can't work now" not in caplog.text


@pytest.mark.parametrize("name", ["url pgbouncer", "pool asyncpg async"])
async def test_no_statement_is_prepared_on_others_connections(
    name, database, broker, shop, monkeypatch
):
    billing = Billing(name, broker, shop, monkeypatch)
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        assert await billing.handle(3) == 3


@pytest.mark.long
async def test_a_message_that_may_have_been_forgotten_gets_no_entry(
    database, broker, shop, monkeypatch
):
    billing = Billing("url async", broker, shop, monkeypatch)
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        await billing.handle(2)
        database.execute(
            "INSERT INTO ciphermq_inbox_forgotten VALUES (true, 1::bigint << 47)"
            " ON CONFLICT (only_row) DO UPDATE SET before_ms = excluded.before_ms"
        )
        await asyncio.to_thread(place, shop, 3)
        admin = broker.connect_sync("admin")
        await until_async(lambda: list(admin.rows("queues", "dead.")))
    reasons = await asyncio.to_thread(dead_letters, broker)
    assert [reason for reason, _ in reasons] == [BatchTooOld.code]
    assert database.rows("SELECT count(*) FROM ciphermq_inbox_done") == [(2,)]
