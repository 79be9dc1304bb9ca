"""Where a service gets connections to PostgreSQL: an address, or the application's pool or engine.

As in `client.database.drivers`, an object is recognised by the package of its class.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import select
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final
from urllib.parse import quote, urlencode

import asyncpg

from ciphermq._common import arguments, key_service
from ciphermq._common.threads import in_thread
from ciphermq.client.database.address import DatabaseAddress
from ciphermq.client.database.login import DATABASE_CONNECT, PASSWORD_COMMAND
from ciphermq.errors import NotInstalled, UsageError

SERVICE_SPARE_CONNECTIONS: Final = 10  # limit
"""Connections that a service keeps for `Service.transaction`, beside those of its handlers."""

_KEEPALIVE: Final = (
    "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3"
)
"""If this machine fails inside a handler's transaction, that locks the message for the other
replicas until PostgreSQL notices. By default that takes two hours."""


def connections_of(database: Any) -> OwnPool | ApplicationPool:
    """Raises `UsageError` for something that gives no connections."""
    if isinstance(database, str):
        return OwnPool(database)
    packages = {kind.__module__.partition(".")[0] for kind in type(database).__mro__}
    if "psycopg_pool" in packages:
        is_async = inspect.iscoroutinefunction(database.open)
        settings = _fixed(database.kwargs) or {}
        address = _with_settings(_fixed(database.conninfo), settings)
        return ApplicationPool(address, database.connection, is_async, database)
    if isinstance(database, asyncpg.Pool):
        return ApplicationPool(_address_of_asyncpg(database), database.acquire, True)
    if "sqlalchemy" in packages:
        engine = getattr(database, "kw", {}).get("bind", database)  # that of a `sessionmaker`
        if hasattr(engine, "pool"):
            if engine.dialect.name != "postgresql":
                raise UsageError("an engine must be PostgreSQL's: for SQLite, give the file's path")
            connect = engine.connect if engine is database else database
            return ApplicationPool(engine, connect, engine.dialect.is_async)
    raise arguments.wrong(
        "database",
        "a SQLite file, a PostgreSQL URL, a pool of psycopg or asyncpg, or SQLAlchemy's engine or "
        "bound sessionmaker",
        database,
    )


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
    given = pool._connect_kwargs  # noqa: SLF001 - there is no public way
    url = next(iter(pool._connect_args), None) or "postgresql://"  # noqa: SLF001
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
    """The application's pool or engine. `address` leads our own connections to the same place."""

    def __init__(
        self, address: object, connect: Callable[[], Any], is_async: bool, psycopg_pool: Any = None
    ) -> None:
        self.address = address
        self._connect = connect
        self._is_async = is_async
        self._psycopg_pool = psycopg_pool

    def check(self, *, is_async: bool) -> None:
        """Raise `UsageError` unless it has such connections."""
        if is_async != self._is_async:
            kind, remedy = ("asynchronous", "add") if self._is_async else ("blocking", "remove")
            raise UsageError(f"the service's pool or engine is {kind}: {remedy} `async`")

    def connection(self) -> AbstractContextManager[Any]:
        """Borrow a blocking connection."""
        block: AbstractContextManager[Any] = self._connect()
        return block

    def connection_async(self) -> AbstractAsyncContextManager[Any]:
        """Borrow an asynchronous connection."""
        block: AbstractAsyncContextManager[Any] = self._connect()
        return block

    @asynccontextmanager
    async def pooling(self, size: int) -> AsyncIterator[None]:
        """Open a pool that was made at import, before there was an event loop."""
        pool = self._psycopg_pool
        if pool is None or not pool.closed:
            yield
        elif self._is_async:
            async with pool:
                yield
        else:
            with pool:
                yield


class OwnPool:
    """Connections of psycopg and of asyncpg to an address, which are kept while the service runs.

    psycopg's own pool would back off for minutes after a long outage.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self._parsed = DatabaseAddress(address)
        self._idle: list[Any] = []
        self._most_idle = 0
        self._process = 0
        """The process in which the service runs. A forked child must not use its connections."""
        self._async_pools: dict[asyncio.AbstractEventLoop, Any] = {}

    def check(self, *, is_async: bool) -> None:
        """Raise `UsageError` unless it has such connections."""
        if not is_async and find_spec("psycopg") is None:
            raise NotInstalled(
                "a plain function on PostgreSQL needs psycopg: install CipherMQ with its extra "
                "`postgres`, or use `async def`"
            )

    @asynccontextmanager
    async def pooling(self, size: int) -> AsyncIterator[None]:
        """Keep connections for the time of the block."""
        self._most_idle, self._process = size + SERVICE_SPARE_CONNECTIONS, os.getpid()
        pool = self._async_pools[asyncio.get_running_loop()] = await asyncpg.create_pool(
            min_size=0, max_size=self._most_idle, connect=self._connect_async, reset=_no_reset
        )
        try:
            yield
        finally:
            self._process = 0
            self._async_pools.clear()
            pool.terminate()
            with suppress(IndexError):
                while True:
                    self._idle.pop().close()

    @contextmanager
    def connection(self) -> Iterator[Any]:
        """Borrow a connection of psycopg."""
        connection = self._take_idle() or self._connect()
        try:
            yield connection
        finally:
            is_wanted = self._process == os.getpid() and len(self._idle) < self._most_idle
            if is_wanted and connection.info.transaction_status.name == "IDLE":
                self._idle.append(connection)
            else:
                connection.close()

    @asynccontextmanager
    async def connection_async(self) -> AsyncIterator[Any]:
        """Borrow a connection of asyncpg."""
        if (pool := self._async_pools.get(asyncio.get_running_loop())) is not None:
            async with pool.acquire() as connection:
                yield connection
            return
        connection = await self._connect_async()
        try:
            yield connection
        finally:
            connection.terminate()

    def _take_idle(self) -> Any:
        with suppress(IndexError):
            while self._process == os.getpid():
                connection, poll = self._idle.pop(), select.poll()
                poll.register(connection, select.POLLIN)
                if not poll.poll(0):  # a server that has ended it has sent its reason
                    return connection
                connection.close()
        return None

    def _password(self) -> str | None:
        command = os.environ.get(PASSWORD_COMMAND, "").strip()
        if not command or self._parsed.has_password:
            return None
        return key_service.fetch_secret(command, PASSWORD_COMMAND)

    def _connect(self) -> Any:
        psycopg = import_module("psycopg")
        address = re.sub(r"^(\w+)\+\w+://", r"\1://", self.address.strip())
        try:
            given = psycopg.conninfo.conninfo_to_dict(address)
        except psycopg.ProgrammingError:  # its text may quote the password
            raise UsageError(f"psycopg can't read the address of {self._parsed}") from None
        defaults = {
            "connect_timeout": int(DATABASE_CONNECT),
            "target_session_attrs": "read-write",
            "password": self._password(),
        }
        connection = psycopg.connect(autocommit=True, **defaults | given)
        try:
            connection.execute(_KEEPALIVE)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _connect_async(self, *_: object, **_of_pool: object) -> Any:
        address = self._parsed.completed()
        hosts, ports = zip(*address.hosts, strict=True)
        several = len(hosts) > 1
        connection = await asyncpg.connect(
            address.login,
            host=list(hosts) if several else hosts[0],
            port=[port or 5432 for port in ports] if several and any(ports) else ports[0],
            password=await in_thread(self._password),
            timeout=DATABASE_CONNECT,
            target_session_attrs="read-write",
        )
        try:
            await connection.execute(_KEEPALIVE, timeout=DATABASE_CONNECT)
        except BaseException:
            connection.terminate()
            raise
        return connection


async def _no_reset(_connection: object) -> None:
    """Saves a statement for each message. asyncpg still rolls back an open transaction."""
