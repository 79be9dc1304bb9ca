"""A service in a database whose encoding is not UTF8."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack

import pytest

from ciphermq import Service
from support.databases import Database
from support.handler_stacks import Stack
from support.postgres import shared_postgres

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
        broker.wait_until_idle(service, timeout=60)

    async with AsyncExitStack() as exits:
        where = await stack.database(database, exits)
        await exits.enter_async_context(service.lifespan(database=where))
        await asyncio.to_thread(send_and_wait)
    assert database.rows("SELECT convert_to(word, 'UTF8') FROM effects") == [(word.encode(),)] * 4
    assert ("encoding is not UTF8" in caplog.text) == (encoding == "LATIN1")
