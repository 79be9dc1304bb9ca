"""A slow handler outlasts PostgreSQL's limits on a transaction, and gets a warning on SQLite."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

import pytest

from ciphermq import Service
from ciphermq.service.sqlite import lock_watch
from service.helpers.handler_stacks import STACKS, Stack
from support.queues.services import place
from support.waiting import until_async

pytestmark = pytest.mark.extended

IDLE = "idle_in_transaction_session_timeout"
POSTGRES = [name for name in STACKS if "sqlite" not in name]
SQLITE = [name for name in STACKS if "sqlite" in name]


class Billing:
    """A service whose handler notes the result of `query`, after it has waited for `seconds`."""

    def __init__(self, name, broker, shop, query, **options):
        self.stack = Stack(name)
        self.service = Service("billing", database="unused.db", identity=broker.identity("billing"))
        self.seconds = 0.0
        self.calls = 0
        self.seen = []
        self._shop = shop

        async def handle(payload, db, message):
            self.calls += 1
            if self.stack.is_async:
                await asyncio.sleep(self.seconds)
            else:
                time.sleep(self.seconds)
            self.seen += await self.stack.column(db, query)

        self.service.handler(senders="shop", concurrency=1, **options)(self.stack.handler(handle))

    async def start(self, database, exits):
        where = await self.stack.database(database, exits)
        await exits.enter_async_context(self.service.lifespan(database=where))

    async def handle(self, count=1):
        """Send messages, and wait until each is done or rejected."""
        sent = await asyncio.to_thread(place, self._shop, *range(count))
        ended = "done", "rejected"
        await until_async(lambda: all(self._shop.state(each).status in ended for each in sent))

    async def outside_a_handler(self, query):
        async def read():
            async with self.stack.inside(self.service.transaction()) as db:
                return await self.stack.column(db, query)

        if self.stack.is_async:
            return await read()
        return await asyncio.to_thread(self.stack.call, read())


@pytest.fixture(params=[IDLE, "transaction_timeout"])
def setting(request, database):
    """The name of a limit. The fixture `database` is shared, so the limit is removed afterwards."""
    if not database.rows("SELECT 1 FROM pg_settings WHERE name = %s", request.param):
        pytest.skip(f"this PostgreSQL has no {request.param}")
    yield request.param
    database.execute(f"ALTER DATABASE {database.name} RESET {request.param}")


@pytest.mark.parametrize("name", POSTGRES)
async def test_a_short_limit_is_raised_for_the_handlers_transaction_alone(
    name, database, setting, broker, shop, full_groups
):
    database.execute(f"ALTER DATABASE {database.name} SET {setting} = '30s'")
    query = f"SELECT current_setting('{setting}')"
    billing = Billing(name, broker, shop, query, timeout=99, batch=4)
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        # These take each way of writing the Inbox's entry: alone, with BEGIN, and for several.
        for count in (1, 1, 8):
            await billing.handle(count)
        assert billing.seen == ["100s"] * 10
        assert await billing.outside_a_handler(query) == ["30s"]


@pytest.mark.parametrize(
    ("limit", "expected"),
    [("0", "0"), ("59999ms", "61s"), ("1min", "1min"), ("2h", "2h"), ("24d", "24d")],
)
async def test_a_limit_that_is_off_or_long_enough_stays(
    limit, expected, database, setting, broker, shop
):
    database.execute(f"ALTER DATABASE {database.name} SET {setting} = '{limit}'")
    billing = Billing("url", broker, shop, f"SELECT current_setting('{setting}')")
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        await billing.handle()
        await billing.handle()
    assert billing.seen == [expected] * 2


@pytest.mark.parametrize("name", ["url", "url pgbouncer async"])
async def test_a_call_that_is_slower_than_the_limit_runs_once(
    name, database, setting, broker, shop
):
    database.execute(f"ALTER DATABASE {database.name} SET {setting} = '2s'")
    billing = Billing(name, broker, shop, "SELECT 1")
    async with AsyncExitStack() as exits:
        await billing.start(database, exits)
        await billing.handle()
        billing.seconds = 2.2
        await billing.handle()
    assert (billing.calls, billing.seen) == (2, [1, 1])


@pytest.mark.parametrize("name", SQLITE)
async def test_a_handler_that_holds_sqlites_write_lock_gets_one_warning(
    name, file, broker, shop, monkeypatch, caplog
):
    billing = Billing(name, broker, shop, "SELECT 1")
    async with AsyncExitStack() as exits:
        await billing.start(file, exits)
        monkeypatch.setattr(lock_watch, "SERVICE_LONG_WRITE_LOCK", 60)
        await billing.handle()
        assert "transaction=False" not in caplog.text

        monkeypatch.setattr(lock_watch, "SERVICE_LONG_WRITE_LOCK", 0.02)
        billing.seconds = 0.03
        await billing.handle(3)
    (warning,) = [each for each in caplog.records if "`transaction=False`" in each.getMessage()]
    assert warning.levelname == "WARNING"
    assert "plain" in str(vars(warning))  # the handler's name
