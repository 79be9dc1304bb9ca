"""Where a service gets connections to PostgreSQL: an address, or the application's pool or engine.

As in `client.database.drivers`, an object is recognised by the package of its class.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from importlib import import_module
from typing import Any
from urllib.parse import quote, urlencode

from ciphermq._common import arguments
from ciphermq.client.database import failures, private_attributes
from ciphermq.client.database.engines import engine_of
from ciphermq.client.database.login import DatabaseLogin
from ciphermq.errors import UsageError
from ciphermq.service import outside_writes
from ciphermq.service.postgres.borrowed import BorrowedConnection, BorrowedDjangoConnection
from ciphermq.service.postgres.own_pool import OwnPool
from ciphermq.service.postgres.sessions import BorrowedSession


def connections_of(database: Any) -> OwnPool | ApplicationPool:
    """Raises `UsageError` for something that gives no connections."""
    if isinstance(database, str):
        return OwnPool(database)
    database = failures.unwrapped(database)
    packages = {kind.__module__.partition(".")[0] for kind in type(database).__mro__}
    if "psycopg_pool" in packages:
        is_async = inspect.iscoroutinefunction(database.open)
        settings = _fixed(database.kwargs) or {}
        address = _with_settings(_fixed(database.conninfo), settings)
        return ApplicationPool(address, database.connection, is_async, psycopg_pool=database)
    if "asyncpg" in packages and hasattr(database, "acquire"):
        return ApplicationPool(_address_of_asyncpg(database), database.acquire, True)
    if "django" in packages and (alias := private_attributes.django_alias(database)):
        return DjangoConnections(database, alias)
    if "sqlalchemy" in packages:
        options = getattr(database, "kw", {})  # those of a `sessionmaker`
        if hasattr(engine := options.get("bind", database), "pool"):
            return _of_engine(engine, database, two_phase=options.get("twophase", False))
    raise arguments.wrong(
        "database",
        "a SQLite file, a PostgreSQL URL, a pool of psycopg or asyncpg, SQLAlchemy's engine or "
        "bound sessionmaker, or `django.db.connection`",
        database,
    )


def _of_engine(engine: Any, given: Any, *, two_phase: bool) -> ApplicationPool:
    if engine.dialect.name != "postgresql":
        raise UsageError("an engine must be PostgreSQL's: for SQLite, give the file's path")
    outside_writes.watch_engine(engine_of(engine))
    is_async = engine.dialect.is_async
    if two_phase:  # such a session must begin its transaction itself
        return ApplicationPool(engine, given, is_async)
    sessions = None if engine is given else given
    return ApplicationPool(engine, engine.connect, is_async, sessions=sessions)


def _fixed(setting: Any) -> Any:
    if callable(setting):
        raise _unreadable("a function")
    return setting


def _unreadable(what: str) -> UsageError:
    return UsageError(
        f"the Inbox and the relay connect with the pool's settings, and can't copy {what}: put all "
        "settings into the pool's URL, or give the service a URL"
    )


def _with_settings(address: str, settings: dict[str, Any]) -> str:
    psycopg = import_module("psycopg")
    known = {each.keyword.decode() for each in psycopg.pq.Conninfo.get_defaults()}
    chosen = {name: value for name, value in settings.items() if name in known}
    return str(psycopg.conninfo.make_conninfo(address, **chosen)) or "postgresql://"


def _address_of_asyncpg(pool: Any) -> str:
    url, given = private_attributes.asyncpg_pool_arguments(pool)
    url = url or "postgresql://"
    settings = {}
    for name in ("host", "port", "user", "password", "passfile", "database", "ssl", "direct_tls"):
        if (value := given.get(name)) is not None:
            if type(value) not in (str, int):
                raise _unreadable(f"this `{name}`")
            settings[name] = value
    if server := given.get("server_settings"):
        escaped = (re.sub(r"([\\ ])", r"\\\1", f"-c{key}={value}") for key, value in server.items())
        settings["options"] = " ".join(escaped)
    return f"{url}{'&' if '?' in url else '?'}{urlencode(settings, quote_via=quote)}"


class ApplicationPool:
    """The application's pool or engine. `login` leads our own connections to the same place."""

    is_applications = True

    def __init__(
        self,
        address: object,
        connect: Callable[[], Any],
        is_async: bool,
        *,
        psycopg_pool: Any = None,
        sessions: Callable[[], Any] | None = None,
    ) -> None:
        self.login = DatabaseLogin(address)
        self.is_async = is_async
        self._connect = connect
        self._psycopg_pool = psycopg_pool
        self._sessions = sessions

    def check(self, *, is_async: bool) -> None:
        """Raise `UsageError` unless it has such connections."""
        if is_async != self.is_async:
            kind, remedy = ("asynchronous", "add") if self.is_async else ("blocking", "remove")
            raise UsageError(f"the service's pool or engine is {kind}: {remedy} `async`")

    @contextmanager
    def borrow(self) -> Iterator[BorrowedConnection]:
        """Borrow a blocking connection."""
        with self._connect() as connection:
            borrowed = self._wrap(connection)
            try:
                yield borrowed
            except BaseException as error:
                borrowed.must_discard |= failures.is_read_only(error)
                raise
            finally:
                if borrowed.must_discard:
                    with suppress(Exception):  # it may be closed already
                        _discard(connection)

    @asynccontextmanager
    async def borrow_async(self) -> AsyncIterator[BorrowedConnection]:
        """Borrow an asynchronous connection."""
        async with self._connect() as connection:
            borrowed = self._wrap(connection)
            try:
                yield borrowed
            except BaseException as error:
                if borrowed.must_discard or failures.is_read_only(error):
                    with suppress(Exception):
                        if (closing := _discard(connection)) is not None:
                            await closing
                raise

    def _wrap(self, connection: object) -> BorrowedConnection:
        if self._sessions is None:
            return BorrowedConnection(connection, is_async=self.is_async)
        return BorrowedSession(connection, self._sessions)

    @asynccontextmanager
    async def pooling(self, size: int) -> AsyncIterator[None]:
        """Open a pool that was made at import, before there was an event loop."""
        pool = self._psycopg_pool
        if pool is None or not pool.closed:
            yield
        elif self.is_async:
            async with pool:
                yield
        else:
            with pool:
                yield


def _discard(connection: Any) -> Any:
    """Make the pool replace a connection. Returns what is to be awaited."""
    if getattr(connection, "vendor", None) and connection.connection is not None:
        connection.connection.close()  # Django's own `close` would return it to its pool
    names = ("invalidate", "terminate", "close")  # SQLAlchemy, asyncpg, the others
    return next(getattr(connection, name) for name in names if hasattr(connection, name))()


class DjangoConnections(ApplicationPool):
    """Django's connections of one alias, of which each thread has its own."""

    def __init__(self, database: object, alias: str) -> None:
        super().__init__(database, self._connected, is_async=False)
        self._alias = alias

    def check(self, *, is_async: bool) -> None:
        if is_async:
            raise UsageError(
                "Django has no transactions in asynchronous code: remove `async`, and call such a "
                "function through `sync_to_async`"
            )
        if (vendor := self._connection().vendor) != "postgresql":
            raise UsageError(
                f"Django's database {self._alias!r} is {vendor}, and a service can share Django's "
                "transactions only in PostgreSQL: change its ENGINE in DATABASES"
            )
        if not self._connection().settings_dict["AUTOCOMMIT"]:
            raise UsageError(
                f"Django's database {self._alias!r} has AUTOCOMMIT off, so `atomic` never commits: "
                "remove that setting"
            )

    def _connection(self) -> Any:
        return import_module("django.db").connections[self._alias]

    def _connected(self) -> nullcontext[Any]:
        connection = self._connection()
        connection.ensure_connection()
        return nullcontext(connection)

    def _wrap(self, connection: object) -> BorrowedConnection:
        return BorrowedDjangoConnection(connection)
