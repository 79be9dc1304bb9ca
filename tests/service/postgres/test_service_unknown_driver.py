"""A release of a driver that lacks a private part which the transaction guard hooks."""

from __future__ import annotations

from contextlib import AsyncExitStack
from importlib import import_module

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from ciphermq import PostgresInbox, Service
from ciphermq.database import guard_hooks
from ciphermq.database.private_attributes import WORKING_VERSIONS
from ciphermq.errors import InboxError
from support.queues.services import Order
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

HOOKED = {
    "psycopg": (guard_hooks._PsycopgHooks, "METHODS"),
    "asyncpg": (guard_hooks._AsyncpgHooks, "ATTRIBUTES"),
    "asyncpg protocol": (guard_hooks._AsyncpgHooks, "METHODS"),
}


def need_a_missing_name(monkeypatch, part: str) -> None:
    """The driver keeps working, as it does after a renaming."""
    hooks, names = HOOKED[part]
    monkeypatch.setattr(hooks, names, (*getattr(hooks, names), "_renamed"))


@pytest.mark.parametrize(
    ("part", "kind"),
    [
        ("psycopg", "url"),
        ("psycopg", "engine"),
        ("asyncpg", "url"),
        ("asyncpg", "pool"),
        ("asyncpg protocol", "sessions"),
    ],
)
async def test_service_ends_at_its_start(part, kind, database, broker, monkeypatch):
    need_a_missing_name(monkeypatch, part)
    driver = part.split()[0]
    url = database.url.replace(":", f"+{driver}:", 1)

    def plain(order: Order, db): ...

    async def coroutine(order: Order, db): ...

    async with AsyncExitStack() as stack:
        where = database.url
        if kind == "pool":
            where = await stack.enter_async_context(asyncpg.create_pool(where, min_size=0))
        elif kind == "engine":
            where = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
        elif kind == "sessions":
            where = async_sessionmaker(create_async_engine(url, poolclass=sqlalchemy.NullPool))
        service = Service("billing", database=where, identity=broker.identity("billing"))
        service.handler(senders="shop")(plain if driver == "psycopg" else coroutine)
        with pytest.raises(InboxError, match="_renamed") as raised:
            await stack.enter_async_context(service.lifespan())
    assert f"{driver} {import_module(driver).__version__}" in str(raised.value)
    assert f"{driver}=={WORKING_VERSIONS[driver]}" in str(raised.value)


def test_receiver_ends_and_leaves_its_message(database, broker, monkeypatch):
    need_a_missing_name(monkeypatch, "psycopg")
    with (
        broker.connect_sync("billing") as client,
        psycopg.connect(database.url) as connection,
        PostgresInbox(database.url) as inbox,
    ):
        inbox.create_tables()
        client.register_key()
        with client.sender(to="billing") as sender:
            sender.send(b"order")

        def handle(message):
            with inbox.transaction(connection, message):
                pytest.fail("the transaction has no guard")

        with pytest.raises(InboxError, match="_renamed"):
            client.receiver(inbox=inbox).run(handle)
        with client.receiver(timeout=TIMEOUT) as receiver:
            assert receiver.next().payload == b"order"
