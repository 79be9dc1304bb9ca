"""Accessors for the database libraries' private attributes, where there is no public interface.

After a new release of one of those libraries, check this module and `guard_hooks`. No type checker
will notice a change in asyncpg or Django, which come without types.
"""

from __future__ import annotations

import _thread
import math
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from ciphermq.database import failures
from ciphermq.errors import InboxError

if TYPE_CHECKING:
    import socket
    import ssl

    import asyncpg
    import sqlalchemy

# ruff: noqa: SLF001 - see above

WORKING_VERSIONS: Final = {"psycopg": "3.3.11", "asyncpg": "0.32.0"}
"""For each driver whose private attributes we use, a version that has passed our transaction tests.
An error recommends this version if the installed one lacks an attribute.
"""

CONNECTION_OPTIONS: Final = ("row_factory", "cursor_factory", "_execution_options")
"""The attributes in which psycopg and SQLAlchemy keep the options that an application can set on a
connection.
"""


def require_attributes(driver: str, kind: type | None, names: Iterable[str]) -> None:
    """Raise `InboxError` if the driver's class `kind` lacks one of the attributes `names`. That
    error ends the receiver, and doesn't count as a failure of the message.
    """
    for name in names:
        if not hasattr(kind, name):
            version = getattr(sys.modules[driver], "__version__", "of an unknown version")
            raise InboxError(
                f"{driver} {version} has no `{name}`, without which CipherMQ can't keep a "
                f"transaction whole: install {driver}=={WORKING_VERSIONS[driver]}, or a newer "
                "CipherMQ"
            )


def driver_connection(connection: object) -> Any:
    """Return the driver's connection inside the proxy of a monitoring agent or of asyncpg's
    pool."""
    connection = failures.unwrapped(connection)
    return getattr(connection, "_con", connection)


def asyncpg_socket(connection: asyncpg.Connection) -> socket.socket:
    """Return a connection's socket, which belongs to its event loop."""
    found: socket.socket = connection._transport.get_extra_info("socket")
    return found


def asyncpg_login(connection: asyncpg.Connection) -> tuple[Any, Any, ssl.SSLContext | None]:
    """Return the address, the parameters and the TLS context with which a connection was made."""
    return connection._addr, connection._params, connection._transport.get_extra_info("sslcontext")


def asyncpg_pool_arguments(pool: asyncpg.Pool) -> tuple[str | None, dict[str, Any]]:
    """Return the URL and the keyword arguments with which a pool connects."""
    return next(iter(pool._connect_args), None), pool._connect_kwargs


def django_alias(connection: object) -> str | None:
    """Return the alias of Django's connection. It is read from `__dict__`, because an attribute
    access would make Django's proxy load the settings.
    """
    attributes = getattr(connection, "__dict__", {})
    alias: str | None = attributes.get("_alias") or attributes.get("alias")
    return alias


def move_to_this_thread(django_connection: Any) -> None:
    """Make this thread the only one that Django allows to use the connection."""
    django_connection._thread_ident = _thread.get_ident()


def engine_pool_size(engine: sqlalchemy.Engine) -> float:
    """Return the most connections that an engine's pool lends, or infinity if it has no limit."""
    pool: Any = engine.pool
    overflow: int = getattr(pool, "_max_overflow", -1)
    return math.inf if overflow < 0 or not pool.size() else pool.size() + overflow


def engine_creator(engine: sqlalchemy.Engine) -> Any:
    """Return the function with which an engine's pool connects, or None if it can't be found."""
    return getattr(engine.pool, "_creator", None)
