"""An application's database in PostgreSQL, and its connection by each library.

::

    async def test_it(database: Database) -> None:
        async with application("psycopg", database.url) as app, app.transaction():
            await app.execute("INSERT INTO orders VALUES (1)")
            await app.call(outbox, "add", b"order 1", to="billing")
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import secrets
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any
from urllib.parse import quote, unquote, urlsplit

import asyncpg
import psycopg

from support.sql.postgres import PASSWORD, USER, Postgres, shared_postgres
from support.waiting import TIMEOUT

BLOCKING = ("psycopg", "sqlalchemy", "django")
DRIVERS = (*BLOCKING, "psycopg-async", "asyncpg", "sqlalchemy-async")


def url_of(name: str, *ports: int, user: str = USER) -> str:
    """The URL of a database on these ports of this machine."""
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://{user}:{quote(PASSWORD, safe='')}@{hosts}/{name}"


class Database:
    """A database of `server`, as a bystander sees it."""

    def __init__(self, server: Postgres, name: str) -> None:
        self.server = server
        self.name = name
        self.url = url_of(name, server.port)
        self._connection: psycopg.Connection[Any] | None = None

    @classmethod
    def create(cls, server: Postgres) -> Database:
        """Make an empty one."""
        name = f"test_{secrets.token_hex(8)}"
        with psycopg.connect(url_of("postgres", server.port), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return cls(server, name)

    def execute(self, script: str) -> None:
        """Run statements, and commit them."""
        self._connected().execute(script)

    def rows(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        """What `query` finds; its parameters are ``%s``."""
        return self._connected().execute(query, values or None).fetchall()

    def _connected(self) -> psycopg.Connection[Any]:
        # It is kept, since tests poll. A test may have ended it, or restarted the server.
        with suppress(psycopg.OperationalError):
            if self._connection is not None:
                self._connection.execute("RESET ALL")
                return self._connection
        self._connection = psycopg.connect(self.url, autocommit=True, prepare_threshold=None)
        return self._connection


_spare: list[Database] = []

_EMPTY = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid();
    DO $$ DECLARE schema name; BEGIN
        FOR schema IN SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'
        LOOP EXECUTE format('DROP SCHEMA %I CASCADE', schema); END LOOP;
    END $$;
    CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC
"""
"""Ends a test's sessions and drops all its schemas, because a later test gets the same database."""


@contextmanager
def empty_database() -> Iterator[Database]:
    """An empty database on the shared server. Emptying one is cheaper than making one."""
    server = shared_postgres()
    taken = _spare.pop() if _spare else Database.create(server)
    yield taken
    taken.execute(_EMPTY)
    _spare.append(taken)


class Application:
    """One connection, with one asynchronous interface for all libraries.

    A blocking library runs in a thread of its own, so that one connection can wait for another.
    """

    def __init__(self, driver: str) -> None:
        self.driver = driver
        self.blocking = driver in (*BLOCKING, "sqlite3")
        self.connection: Any = None
        self._thread = ThreadPoolExecutor(1)
        self._context = contextvars.Context()

    async def do(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call what blocks in the connection's thread; await what is asynchronous."""
        if not self.blocking:
            return await function(*args, **kwargs)
        call = partial(self._context.run, function, *args, **kwargs)
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)

    async def call(self, owner: object, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call `method`, or its asynchronous twin, with the connection as its first argument."""
        function = getattr(owner, method if self.blocking else f"{method}_async")
        return await self.do(function, self.connection, *args, **kwargs)

    @asynccontextmanager
    async def inside(self, block: Any) -> AsyncIterator[Any]:
        """Enter `block` by ``with`` or by ``async with``, as fits the library."""
        if not self.blocking:
            async with block as entered:
                yield entered
            return
        entered = await self.do(block.__enter__)
        try:
            yield entered
        except BaseException as error:
            if not await self.do(block.__exit__, type(error), error, error.__traceback__):
                raise
        else:
            await self.do(block.__exit__, None, None, None)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """The library's own transaction; inside another, its savepoint."""
        if self.driver == "sqlite3":
            block = _sqlite_transaction(self.connection)
        elif self.driver == "django":
            from django.db import transaction

            block = transaction.atomic(self.connection.alias)
        elif self.driver.startswith("sqlalchemy"):
            nested = self.connection.in_transaction()
            begin = self.connection.begin_nested if nested else self.connection.begin
            block = await self.do(begin) if self.blocking else begin()
        else:
            block = self.connection.transaction()
        async with self.inside(block):
            yield

    async def execute(self, statement: str) -> None:
        """Run a statement without parameters."""
        await self.do(self.execute_here, statement)

    def execute_here(self, statement: str) -> Any:
        """Make the library's own call for a statement, in this thread."""
        if self.driver == "django":
            return self.connection.cursor().execute(statement)
        if self.driver.startswith("sqlalchemy"):
            import sqlalchemy

            return self.connection.execute(sqlalchemy.text(statement))
        return self.connection.execute(statement)


@contextmanager
def _sqlite_transaction(connection: sqlite3.Connection) -> Iterator[None]:
    nested = connection.in_transaction
    connection.execute("SAVEPOINT test" if nested else "BEGIN IMMEDIATE")
    try:
        yield
    except BaseException:
        connection.execute("ROLLBACK TO test" if nested else "ROLLBACK")
        raise
    connection.execute("RELEASE test" if nested else "COMMIT")


@asynccontextmanager
async def application(
    driver: str, url: str, *, autocommit: bool = False, pooler: bool = False
) -> AsyncIterator[Application]:
    """Connect as the library does by default, or with `autocommit`; with a `pooler`, as the
    library's manual says."""
    app = Application(driver)
    unprepared = {"prepare_threshold": None} if pooler else {}
    async with AsyncExitStack() as stack:
        stack.callback(app._thread.shutdown, wait=False)
        if driver == "sqlite3":  # `url` is its file
            level = None if autocommit else "DEFERRED"
            app.connection = await app.do(
                sqlite3.connect, url, timeout=TIMEOUT, isolation_level=level
            )
        elif driver.startswith("psycopg"):
            kind = psycopg.Connection if app.blocking else psycopg.AsyncConnection
            app.connection = await app.do(kind.connect, url, autocommit=autocommit, **unprepared)
        elif driver == "asyncpg":
            app.connection = await asyncpg.connect(url, statement_cache_size=0 if pooler else 100)
        elif driver == "django":
            app.connection = await app.do(django_connection, url)
        else:
            import sqlalchemy.ext.asyncio
            import sqlalchemy.orm

            options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
            # asyncpg's dialect names its statements, which this PgBouncer does not keep.
            dialect = "psycopg" if app.blocking or pooler else "asyncpg"
            url = url.replace("postgresql:", f"postgresql+{dialect}:")
            if app.blocking:
                engine = sqlalchemy.create_engine(url, connect_args=unprepared, **options)
                app.connection = sqlalchemy.orm.Session(engine)
            else:
                create = sqlalchemy.ext.asyncio.create_async_engine
                engine = create(url, connect_args=unprepared, **options)
                app.connection = sqlalchemy.ext.asyncio.AsyncSession(engine)
            stack.push_async_callback(app.do, engine.dispose)
        stack.push_async_callback(app.do, app.connection.close)
        library = type(app.connection).__module__.partition(".")[0]
        assert library == driver.removesuffix("-async")
        assert inspect.iscoroutinefunction(app.connection.close) != app.blocking
        yield app


def django_settings(url: str) -> dict[str, Any]:
    """An entry of Django's ``DATABASES``."""
    parts = urlsplit(url)
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "PASSWORD": unquote(parts.password or ""),
        "HOST": parts.hostname,
        "PORT": parts.port,
    }


_test_of_alias: dict[str, str] = {}
"""For each alias that `django_connection` has added, the test that asked for it."""


def django_connection(url: str, **options: object) -> Any:
    """Return this thread's connection of a new alias, and remove the aliases of earlier tests.

    Django's settings belong to the whole process, and Django opens a transaction for each request
    on every alias that has ATOMIC_REQUESTS, even if the database of that alias is long deleted.
    """
    import django
    from django.conf import settings
    from django.db import connections

    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None)
        django.setup()
    test, _, _phase = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")
    for alias, owner in _test_of_alias.copy().items():  # other threads may be connecting too
        if owner != test:
            _test_of_alias.pop(alias, None)
            connections.settings.pop(alias, None)
    alias = secrets.token_hex(8)
    _test_of_alias[alias] = test
    complete = connections.configure_settings({"default": django_settings(url) | options})
    connections.settings[alias] = complete["default"]
    return connections[alias]
