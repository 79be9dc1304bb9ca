"""Finds the connection settings that an SQLAlchemy engine adds to its URL.

The application's code may take part in connecting, through a `creator` or a listener. In that case
the engine is made to open one connection, and that connection's settings are copied.
"""

from __future__ import annotations

import inspect
import socket
from contextlib import closing
from importlib import import_module
from typing import Any, NamedTuple

from ciphermq._common.process import threads
from ciphermq.database import failures, private_attributes
from ciphermq.errors import UsageError


class EngineSettings(NamedTuple):
    """How an engine connects."""

    arguments: dict[str, Any]
    """The driver's arguments, which override the URL."""
    session: dict[str, str]
    """The role and the search path of the engine's connections. This is empty unless the
    application's code takes part in connecting, and so may set them.
    """


def engine_of(where: object) -> Any:
    """Return the blocking engine if `where` is an SQLAlchemy engine, and otherwise None."""
    engine = getattr(where, "sync_engine", where)
    return engine if hasattr(engine, "dialect") and hasattr(engine, "pool") else None


async def settings_of(engine: Any) -> EngineSettings:
    """Find the engine's present settings. This may run the application's code."""
    arguments = _connect_args(engine)
    if arguments is None and not _makes_new_connections(engine):
        raise _unreadable(f"with this {type(engine.pool).__name__}")
    listeners = (*engine.pool.dispatch.connect, *engine.pool.dispatch.checkout)
    built_in = all(getattr(each, "__module__", "").startswith("sqlalchemy.") for each in listeners)
    if engine.dialect.dispatch.do_connect:
        arguments = None
    if arguments is not None and built_in:
        return EngineSettings(arguments, {})
    run = import_module("sqlalchemy.util").greenlet_spawn if engine.dialect.is_async else None
    settings: EngineSettings = await (run or threads.in_thread)(_ask, engine, arguments)
    return settings


def _connect_args(engine: Any) -> dict[str, Any] | None:
    """Return the engine's `connect_args`, or None if the engine has a `creator` or this version of
    SQLAlchemy stores them elsewhere.
    """
    # SQLAlchemy keeps `connect_args` only in the closure of the function that connects.
    creator = private_attributes.engine_creator(engine)
    is_usual = inspect.isfunction(creator) and creator.__module__ == "sqlalchemy.engine.create"
    kept = inspect.getclosurevars(creator).nonlocals if creator and is_usual else {}
    if "cparams" not in kept:
        return None
    _, of_url = engine.dialect.create_connect_args(engine.url)
    return {name: value for name, value in kept["cparams"].items() if value != of_url.get(name)}


def _makes_new_connections(engine: Any) -> bool:
    """Return whether it is safe to call the engine's `creator` for a connection of our own.

    The `creator` is the function with which the engine's pool opens a connection. A `StaticPool`'s
    creator may return a connection that is in use. An asynchronous `NullPool`'s creator may borrow
    from a pool in the application's event loop.
    """
    pools = import_module("sqlalchemy.pool")
    if isinstance(engine.pool, pools.NullPool):
        return not engine.dialect.is_async
    return isinstance(engine.pool, pools.QueuePool)


def _unreadable(where: str) -> UsageError:
    # Falling back to the URL is not safe: it may lead to another server or schema, or omit TLS.
    return UsageError(
        "CipherMQ can't read the settings of the `creator` or listener of SQLAlchemy's engine "
        f"{where}: give a URL with the same server, role, schema and TLS settings in place of the "
        "engine, or `engine.url` if that has them all"
    )


def _ask(engine: Any, arguments: dict[str, Any] | None) -> EngineSettings:
    # Use a new pool: the engine's own connections may all be in use, or belong to another loop.
    pool = engine.pool.recreate()
    try:
        with closing(pool.connect()) as connection:
            if arguments is None:
                arguments = _arguments_of(connection.driver_connection)
            if arguments is None:
                raise _unreadable(f"with the driver {engine.dialect.driver}")
            cursor = connection.cursor()
            cursor.execute("SELECT current_setting('role'), current_setting('search_path')")
            role, path = cursor.fetchone()
            return EngineSettings(arguments, {"role": role, "search_path": path})
    finally:
        pool.dispose()


def _arguments_of(connection: Any) -> dict[str, Any] | None:
    """Return the arguments that reproduce this connection, or None for an unknown driver."""
    library = failures.library(connection)
    if library == "asyncpg":
        return _of_asyncpg(connection)
    if library not in ("psycopg", "psycopg2"):
        return None
    info = connection.info
    found = dict(info.get_parameters() if library == "psycopg" else info.dsn_parameters)
    # libpq has already copied the settings of the service file into `found`.
    found.pop("service", None)
    # psycopg adds the IP address that it has resolved. Drop that address where possible, because
    # TLS needs the host name for verification and routing.
    if found.get("sslmode") == "verify-full" or _resolves_to(info.host, found.get("hostaddr")):
        found.pop("hostaddr", None)
    return {"host": info.host, "port": info.port, "password": info.password or None} | found


def _resolves_to(host: str, address: str | None) -> bool:
    try:
        return bool(address) and any(it[4][0] == address for it in socket.getaddrinfo(host, None))
    except OSError:
        return False


def _of_asyncpg(connection: Any) -> dict[str, Any]:
    address, login, context = private_attributes.asyncpg_login(connection)
    host, port = address.rsplit("/.s.PGSQL.", 1) if isinstance(address, str) else address
    names = "user", "password", "database", "server_settings", "krbsrvname", "gsslib"
    found = {name: getattr(login, name) for name in names} | {"host": host, "port": port}
    if context is not None:
        found |= {"ssl": context, "direct_tls": login.ssl_negotiation == "direct"}
    return {name: value for name, value in found.items() if value}
