"""Each kind of `database` that a service takes, with one interface for a handler's `db`.

A test writes its handler once, as a coroutine function. `Stack.handler` runs that without an event
loop where the stack blocks.
"""

from __future__ import annotations

import inspect
import sqlite3
from contextlib import AsyncExitStack, asynccontextmanager, closing

import asyncpg
import psycopg_pool
import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from ciphermq.service.orm.sources import source_of
from support.sql.databases import django_connection, url_of
from support.sql.postgres import pgbouncer

STACKS = (
    "sqlite",
    *("url", "url async", "url pgbouncer", "url pgbouncer async"),
    *("pool psycopg", "pool psycopg async", "pool asyncpg async"),
    *("engine psycopg", "engine psycopg2", "engine asyncpg async"),
    *("session psycopg", "session psycopg2", "session psycopg async", "session asyncpg async"),
    "django",
    *("engine sqlite", "session sqlite", "session sqlite flask", "django sqlite"),
    *("session sqlite wal", "django sqlite wal"),
)
DRIVERS = {"sqlite": "sqlite3", "psycopg2": "psycopg2", "asyncpg": "asyncpg"}


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


class Stack:
    def __init__(self, name):
        # An unknown name, such as "pool psycopg2", would silently give another stack.
        assert name in STACKS, name
        self.words = name.split()
        self.kind = self.words[0]
        self.is_async = "async" in self.words
        self.global_session = None
        self.is_sqlite = "sqlite" in self.words
        self.is_alchemy = self.kind in ("engine", "session")

    async def database(self, where, stack: AsyncExitStack):
        """What the service is given. `where` is a `Database`, or SQLite's file."""
        if self.kind == "sqlite":
            return where
        if "wal" in self.words:
            with closing(sqlite3.connect(where)) as db:
                assert db.execute("PRAGMA journal_mode = WAL").fetchall() == [("wal",)]
        if "pgbouncer" in self.words:
            pooler = pgbouncer(where.server, "transaction", "default_pool_size = 3")
            return url_of(where.name, stack.enter_context(pooler))
        if self.kind == "url":
            return where.url
        if self.kind == "django" and self.is_sqlite:
            options = {"ENGINE": "django.db.backends.sqlite3", "NAME": where, "OPTIONS": {}}
            return django_connection("postgresql://", CONN_MAX_AGE=None, **options)
        if self.kind == "django":
            return django_connection(where.url, CONN_MAX_AGE=None)
        if self.kind == "pool":
            if "asyncpg" in self.words:
                return await stack.enter_async_context(asyncpg.create_pool(where.url, min_size=0))
            pools = psycopg_pool.ConnectionPool, psycopg_pool.AsyncConnectionPool
            return pools[self.is_async](where.url, open=False)
        if self.is_sqlite:
            url = f"sqlite:///{where}"
        else:
            url = where.url.replace(":", f"+{self.words[1]}:", 1)
        if "flask" in self.words:
            return self._flask(url, stack)
        create = create_async_engine if self.is_async else sqlalchemy.create_engine
        engine = create(url)
        stack.push_async_callback(lambda: result_of(engine.dispose()))
        if self.kind == "engine":
            return engine
        return async_sessionmaker(engine) if self.is_async else sessionmaker(engine)

    def _flask(self, url, stack):
        from flask import Flask
        from flask_sqlalchemy import SQLAlchemy

        self.app = Flask("billing")
        self.app.config["SQLALCHEMY_DATABASE_URI"] = url
        db = SQLAlchemy(self.app)
        with self.app.app_context():
            stack.callback(db.engine.dispose)
        self.global_session = db.session
        return db

    def handler(self, function):
        """A handler that takes text, `db` and the message."""

        async def asynchronous(payload: str, db, message):
            await function(payload, db, message)

        def plain(payload: str, db, message):
            self.call(function(payload, self.global_session or db, message))

        return asynchronous if self.is_async else plain

    def call(self, coroutine):
        """Run a coroutine that never waits for an event loop."""
        try:
            coroutine.send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("a blocking stack has waited")

    async def execute(self, db, sql):
        if self.kind == "django":
            with db.cursor() as cursor:
                return cursor.execute(sql)
        return await result_of(db.execute(sqlalchemy.text(sql) if self.is_alchemy else sql))

    async def send(self, service, db, payload, **options):
        send = service.send_async if self.is_async else service.send
        return await result_of(send(db, payload, **options))

    async def raw(self, db):
        """The driver's own connection."""
        if self.kind == "session":
            db = await result_of(db.connection())
        if self.is_alchemy:
            pooled = await db.get_raw_connection() if self.is_async else db.connection
            return pooled.driver_connection
        return db.connection if self.kind == "django" else db

    async def check_driver(self, db):
        """Assert that `db` uses this stack's driver."""
        expected = "asyncpg" if self.kind == "url" and self.is_async else "psycopg"
        for word in self.words:
            expected = DRIVERS.get(word, expected)
        classes = type(await self.raw(db)).__mro__
        assert expected in {each.__module__.partition(".")[0] for each in classes}, classes

    async def execute_raw(self, raw, sql):
        await result_of((raw if hasattr(raw, "execute") else raw.cursor()).execute(sql))

    @asynccontextmanager
    async def inside(self, block):
        if self.is_async:
            async with block as entered:
                yield entered
        else:
            with block as entered:
                yield entered

    @asynccontextmanager
    async def savepoint(self, db):
        """Run the block in a savepoint, made in the library's own way."""
        if self.kind == "sqlite":
            db.execute("SAVEPOINT mine")
            try:
                yield
            except Exception:
                db.execute("ROLLBACK TO mine")
                raise
            finally:
                db.execute("RELEASE mine")
            return
        if self.kind == "django":
            from django.db import transaction

            block = transaction.atomic(db.alias)
        else:
            block = db.begin_nested() if self.is_alchemy else db.transaction()
        async with self.inside(block):
            yield

    async def begin_as_a_test(self, database, blocks: AsyncExitStack):
        """A connection of a pool or an ORM, with a transaction that lasts as long as `blocks`."""
        if self.kind == "django":
            from django.db import connections

            db = connections[database.alias]
            blocks.callback(db.close)
        else:
            if self.is_alchemy:
                borrowing = source_of(database).connect()
            else:
                borrowing = database.acquire() if "asyncpg" in self.words else database.connection()
            db = await blocks.enter_async_context(self.inside(borrowing))
        block = self.inside(db.begin()) if self.is_alchemy else self.savepoint(db)
        await blocks.enter_async_context(block)
        return db

    async def column(self, db, query):
        if self.kind == "django":
            with db.cursor() as cursor:
                cursor.execute(query)
                rows = cursor.fetchall()
        elif hasattr(db, "fetch"):
            rows = await db.fetch(query)
        else:
            rows = await result_of((await self.execute(db, query)).fetchall())
        return [row[0] for row in rows]
