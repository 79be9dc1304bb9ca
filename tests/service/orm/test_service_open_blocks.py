"""A call never passes on a connection that is still inside a transaction block.

Each handler here leaves a generator suspended inside such a block. The generator is referred to
by the traceback of the handler's error, by a reference cycle, or by a list that outlives the call.
"""

from __future__ import annotations

import asyncio
import gc
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import connections, transaction
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from ciphermq import Service
from ciphermq._common import django_connections
from ciphermq.errors import UsageError
from ciphermq.service.orm import call_locks
from support.garbage import collect_garbage
from support.sql.databases import django_connection
from support.waiting import scaled

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {}}


@pytest.fixture
def kept():
    """A list of generators that outlive their calls."""
    yield (generators := [])
    for generator in generators:
        with suppress(Exception):  # the generator's connection is gone
            generator.close()


@pytest.fixture
def run_sql(where):
    """A function that runs a statement on a connection of the test's own."""

    def run(statement):
        connect = psycopg.connect if isinstance(where, str) else sqlite3.connect
        with closing(connect(where)) as db:
            cursor = db.execute(statement)
            rows = [row[0] for row in cursor] if cursor.description else []
            db.commit()
            return rows

    run("CREATE TABLE bills (name text)")
    return run


def django_alias_for(where, **settings):
    if not isinstance(where, str):
        return django_connection("postgresql://", NAME=where, **SQLITE, **settings).alias
    return django_connection(where, **settings).alias


def suspended_in(block):
    def appointments():
        with block:
            yield from (1, 2)

    next(generator := appointments())
    return generator


def bill_all(service, broker, run_sql):
    """Send a job that leaves a block open at its first attempt, and then three ordinary jobs."""
    for names in (["first"], ["a", "b", "c"]):
        with service.transaction() as db:
            for name in names:
                service.send(db, name, to="billing")
        broker.wait_until_idle(allow_errors=True, timeout=scaled(20))
    assert run_sql("SELECT name FROM bills ORDER BY name") == ["a", "b", "c", "first"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "ending"),
    [
        ("transaction", "raise"),
        ("transaction", "keep and return"),
        ("batch", "keep and raise"),
        ("job", "raise"),
        ("job", "keep and return"),
        ("async job", "keep and return"),
    ],
)
def test_later_calls_work_and_no_write_is_lost_after_an_open_atomic_block(
    kind, ending, where, run_sql, kept, broker, caplog
):
    alias = django_alias_for(where, CONN_MAX_AGE=None)
    service = Service("billing", database=connections[alias], identity=broker.identity("billing"))
    calls, hooks = [], []

    def bill(name: str):
        calls.append(name)
        generator = suspended_in(transaction.atomic(alias)) if len(calls) == 1 else None
        connections[alias].cursor().execute("INSERT INTO bills VALUES (%s)", [name])
        transaction.on_commit(lambda: hooks.append(name), alias)
        if generator is not None and "keep" in ending:
            kept.append(generator)
        if generator is not None and "raise" in ending:
            raise LookupError("no price yet")

    def in_transaction(name: str, db):
        bill(name)

    async def async_job(name: str):
        await sync_to_async(bill)(name)

    function, options = {
        "transaction": (in_transaction, {}),
        "batch": (in_transaction, {"batch": 4}),
        "job": (bill, {"transaction": False}),
        "async job": (async_job, {"transaction": False}),
    }[kind]
    service.handler(senders="billing", concurrency=1, **options)(function)
    broker.run(service, database=connections[alias])
    with closing(connections[alias]):
        bill_all(service, broker, run_sql)
    assert sorted(calls) == ["a", "b", "c", "first", "first"]
    assert sorted(hooks) == ["a", "b", "c", "first"]
    if "return" in ending and (isinstance(where, str) or kind != "transaction"):
        assert "an `atomic` block was left open" in caplog.text


@pytest.mark.extended
@pytest.mark.usefixtures("full_groups")
@pytest.mark.parametrize("batch", [1, 4])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_call_is_not_committed_if_a_block_is_left_open_on_another_database(
    is_async, batch, database, tmp_path, kept, broker
):
    alias = django_alias_for(tmp_path / "other.db")
    service = Service("billing", database="unused.db")

    def bill(name: str, db):
        if not kept:
            kept.append(suspended_in(transaction.atomic(alias)))
        connections[alias].cursor().execute("INSERT OR IGNORE INTO bills VALUES (%s)", [name])

    async def bill_async(name: str, db):
        await sync_to_async(bill)(name, db)

    service.handler(senders="billing", concurrency=1, batch=batch)(bill_async if is_async else bill)
    with closing(connections[alias]) as other:
        other.cursor().execute("CREATE TABLE bills (name text PRIMARY KEY)")
        broker.run(service, database=database.url)
        with database._connected() as db, db.transaction():
            for name in "ab":
                service.send(db, name, to="billing")
        broker.wait_until_idle(allow_errors=True, timeout=scaled(60))
        assert sorted(other.cursor().execute("SELECT name FROM bills")) == [("a",), ("b",)]


@pytest.mark.extended
@pytest.mark.parametrize("library", ["own", "sqlalchemy"])
def test_later_calls_work_after_an_open_savepoint(library, where, run_sql, kept, broker):
    database = where
    if library == "sqlalchemy":
        url = where if isinstance(where, str) else f"sqlite:///{where}"
        engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
        database = sessionmaker(engine)
    service = Service("billing", database=database, identity=broker.identity("billing"))
    calls = []

    @service.handler(senders="billing", concurrency=1)
    def bill(name: str, db):
        calls.append(name)
        generator = suspended_in(service.transaction()) if len(calls) == 1 else None
        insert = f"INSERT INTO bills VALUES ('{name}')"
        db.execute(text(insert) if library == "sqlalchemy" else insert)
        if generator is not None:
            kept.append(generator)
            raise LookupError("no price yet")

    broker.run(service, database=database)
    bill_all(service, broker, run_sql)
    assert sorted(calls) == ["a", "b", "c", "first", "first"]
    if library == "sqlalchemy":
        engine.dispose()


@pytest.mark.parametrize("name", ["billing.db", ":memory:"])
def test_a_plain_receivers_call_leaves_no_connection_inside_atomic(name, tmp_path, kept):
    alias = django_alias_for(tmp_path / name)
    if name == ":memory:":
        connections[alias].settings_dict["NAME"] = name
    with closing(connections[alias]) as db:
        db.cursor().execute("CREATE TABLE bills (name text)")
        with django_connections.as_in_request():
            kept.append(suspended_in(transaction.atomic(alias)))
            db.cursor().execute("INSERT INTO bills VALUES ('undone')")
        with django_connections.as_in_request(), transaction.atomic(alias, durable=True):
            db.cursor().execute("INSERT INTO bills VALUES ('next')")
        assert db.cursor().execute("SELECT name FROM bills").fetchall() == [("next",)]


@pytest.mark.extended
@pytest.mark.parametrize("is_async", [False, True])
def test_a_plain_receiver_repeats_a_call_whose_open_block_is_rolled_back(
    is_async, tmp_path, kept, broker
):
    alias = django_alias_for(tmp_path / "billing.db")
    calls = []

    def bill(message):
        calls.append(message.text)
        if len(calls) == 1:
            kept.append(suspended_in(transaction.atomic(alias)))
        connections[alias].cursor().execute("INSERT INTO bills VALUES (%s)", [message.text])

    async def run_async():
        async with broker.connect("billing") as client:
            await client.receiver(limit=2).run(sync_to_async(bill))

    with broker.connect_sync("shop") as shop, shop.sender("billing") as sender:
        sender.send("first")
    with closing(connections[alias]) as db:
        db.cursor().execute("CREATE TABLE bills (name text)")
        if is_async:
            asyncio.run(run_async())
        else:
            with broker.connect_sync("billing") as client:
                client.receiver(limit=2).run(bill)
        assert calls == ["first", "first"]
        assert db.cursor().execute("SELECT name FROM bills").fetchall() == [("first",)]


@pytest.fixture
def no_automatic_collection():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.extended
@pytest.mark.usefixtures("no_automatic_collection")
@pytest.mark.parametrize("ending", ["cycle", "raise"])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_handlers_generator_never_ends_inside_a_later_block(is_async, ending, tmp_path):
    alias = django_alias_for(tmp_path / "billing.db")
    errors = []

    def handler(_message):
        variables = [suspended_in(transaction.atomic(alias))]
        if ending == "raise":
            raise LookupError("no price yet")
        variables.append(variables)

    try:
        if is_async:
            asyncio.run(django_connections.as_in_async_request(sync_to_async(handler)(None)))
        else:
            django_connections.call_as_in_request(handler, None)
    except (LookupError, UsageError) as error:
        errors.append(error)
    assert list(map(type, errors)) == [LookupError if ending == "raise" else UsageError]
    with closing(connections[alias]) as db:
        db.cursor().execute("CREATE TABLE bills (name text)")
        with transaction.atomic(alias):
            db.cursor().execute("INSERT INTO bills VALUES ('first half')")
            errors.clear()
            collect_garbage()
            db.cursor().execute("INSERT INTO bills VALUES ('second half')")
        assert db.cursor().execute("SELECT count(*) FROM bills").fetchall() == [(2,)]


def test_a_job_that_ends_during_a_long_stall_gets_collections_of_its_own(monkeypatch):
    class EndedCall:
        has_handler_ended = True

    collections = []
    monkeypatch.setattr(call_locks, "gc", SimpleNamespace(collect=lambda: collections.append(1)))
    collector, waiting = call_locks.LeakCollector(), []
    for _ in range(2):
        waiting.append(EndedCall())
        collections.clear()
        for _ in range(10):
            collector.check(waiting)
        assert len(collections) == call_locks._COLLECTIONS
