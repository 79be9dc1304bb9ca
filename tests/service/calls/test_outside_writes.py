"""On every stack, another thread or task of a handler reads, but can't write."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from contextvars import copy_context

import pytest

from ciphermq import Service
from ciphermq._common import django_connections
from ciphermq.database.guard import writes_rows
from ciphermq.errors import UsageError
from service.helpers.handler_stacks import STACKS, Stack


@pytest.mark.parametrize(
    ("sql", "writes"),
    [
        ('INSERT INTO "t" VALUES (1)', True),
        ("/* app */ -- note\n insert or ignore into t values (1)", True),
        ('UPDATE "t" SET x = 1', True),
        ("WITH n(x) AS (SELECT 1) INSERT INTO t SELECT x FROM n", True),
        ("WITH gone AS (DELETE FROM t RETURNING x) SELECT * FROM gone", True),
        ("SELECT 1; TRUNCATE t", True),
        ("REPLACE INTO t VALUES (1)", True),
        ("MERGE INTO t USING u ON true WHEN MATCHED THEN DELETE", True),
        ("SELECT * FROM t FOR UPDATE", False),
        ("WITH n AS (SELECT x FROM t FOR UPDATE) SELECT (replace(x, 'a', 'b')) FROM n", False),
        ("WITH n AS (SELECT '; DELETE FROM t ') SELECT (updated), (\"update \") FROM n", False),
        ("SAVEPOINT one", False),
    ],
)
def test_a_statement_that_changes_rows_is_recognised(sql, writes):
    assert writes_rows(sql) == writes


@pytest.mark.long
@pytest.mark.parametrize(
    "name", [each for each in STACKS if "sqlite" not in each and "pgbouncer" not in each]
)
async def test_a_transaction_beside_the_handlers_only_reads(name, database, broker, shop):
    stack, done = Stack(name), []
    database.execute("CREATE TABLE bonuses (cents int)")
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    async def run(sql):
        async with stack.inside(service.transaction()) as db:
            await stack.execute(db, sql)

    async def helper():
        await run("SELECT * FROM bonuses")
        with pytest.raises(UsageError, match="transaction=False"):
            await run("INSERT INTO bonuses VALUES (1)")
        done.append(True)

    async def handle(payload, db, message):
        if stack.is_async:
            await asyncio.create_task(helper())
        else:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(copy_context().run, stack.call, helper())
                thread.submit(django_connections.close_all)
        await run("INSERT INTO bonuses VALUES (2)")

    service.handler(senders="shop")(stack.handler(handle))
    async with AsyncExitStack() as exits:
        where = await stack.database(database, exits)
        await exits.enter_async_context(service.lifespan(database=where))
        with shop.transaction() as db:
            shop.send(db, "order", to="billing")
        await asyncio.to_thread(broker.wait_until_idle, service)
    assert (done, database.rows("SELECT cents FROM bonuses")) == ([True], [(2,)])
