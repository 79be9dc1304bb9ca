"""A service in a database whose encoding is not UTF8, or behind a pooler that drops `options`."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from ciphermq import Service
from ciphermq.errors import StoreError
from service.helpers.handler_stacks import Stack
from support.sql.databases import Database, url_of
from support.sql.postgres import pgbouncer, shared_postgres
from support.waiting import scaled

pytestmark = pytest.mark.extended

STACKS = "url", "url async", "url pgbouncer", "pool psycopg", "pool psycopg async", "django"


@pytest.mark.parametrize(
    ("name", "encoding"), [*((each, "SQL_ASCII") for each in STACKS), ("url", "LATIN1")]
)
async def test_each_message_has_its_effect(name, encoding, broker, shop, caplog):
    database = Database(shared_postgres(), f"test_{secrets.token_hex(8)}")
    await database.server.execute(
        f"CREATE DATABASE {database.name} ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0"
    )
    database.execute("CREATE TABLE effects (word text)")
    stack = Stack(name)
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    word = "e" if stack.kind == "pool" else "é"  # the application's pool keeps its encoding

    @service.handler(senders="shop", concurrency=1, batch=2)
    @stack.handler
    async def handle(payload, db, message):
        await stack.execute(db, f"INSERT INTO effects VALUES ('{payload}')")

    def send_and_wait():
        with shop.transaction() as db:
            for _ in range(4):
                shop.send(db, word, to="billing")
        broker.wait_until_idle(service, timeout=scaled(60))

    async with AsyncExitStack() as exits:
        where = await stack.database(database, exits)
        await exits.enter_async_context(service.lifespan(database=where))
        await asyncio.to_thread(send_and_wait)
    assert database.rows("SELECT convert_to(word, 'UTF8') FROM effects") == [(word.encode(),)] * 4
    assert ("encoding is not UTF8" in caplog.text) == (encoding == "LATIN1")


@pytest.mark.parametrize("name", ["url", "session psycopg2"])
@pytest.mark.parametrize("home", ["public", "stock"])
async def test_a_pooler_that_comes_and_goes_leads_to_no_second_tables(name, home, broker, caplog):
    database = Database.create(shared_postgres())
    database.execute("CREATE SCHEMA stock")

    async def start(port, schema):
        where = SimpleNamespace(
            url=f"{url_of(database.name, port)}?options=-csearch_path%3D{schema}"
        )
        service = Service("billing", database="unused.db", identity=broker.identity("billing"))
        async with AsyncExitStack() as exits:
            given = await Stack(name).database(where, exits)
            await exits.enter_async_context(service.lifespan(database=given))

    direct = database.server.port
    if home == "stock":
        await start(direct, home)
    with pgbouncer(database.server, "transaction", "ignore_startup_parameters = options") as pooled:
        if home == "public":
            await start(pooled, "stock")
            assert "lacks the requested search_path" in caplog.text
        with pytest.raises(StoreError, match="search_path"):
            await start(direct if home == "public" else pooled, "stock")
    found = database.rows("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename ~ '^ciphermq'")
    assert found == [(home,)]


async def test_a_missing_schema_ends_the_service_with_its_remedy(broker, database):
    url = f"{database.url}?options=-csearch_path%3Dmissing"
    service = Service("billing", database=url, identity=broker.identity("billing"))
    with pytest.raises(StoreError, match="create the schema that `search_path` names"):
        await service.run()
