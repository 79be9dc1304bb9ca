"""Lets a test and its service share an async SQLAlchemy engine across their two event loops."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from ciphermq.errors import UsageError


@contextmanager
def in_any_loop(database: Any) -> Iterator[None]:
    """Turn off connection pooling during the block, if `database` is an async SQLAlchemy engine.

    A pooled connection could be reused in another event loop, but works only in the loop that
    opened it. Raises `UsageError` for an asyncpg pool, because the whole pool is tied to one event
    loop.
    """
    if "asyncpg" in sys.modules and isinstance(database, sys.modules["asyncpg"].Pool):
        raise UsageError(
            "a pool of asyncpg works only in its own event loop, and the broker runs the service "
            "in another: give the database's URL, or use `service.lifespan(database=pool)`"
        )
    database = getattr(database, "session_factory", database)  # unwrap a scoped session
    bound = getattr(database, "kw", {}).get("bind", database)  # unwrap a `sessionmaker`
    engine = getattr(bound, "sync_engine", None)
    if engine is None or not isinstance(engine.pool, import_module("sqlalchemy.pool").QueuePool):
        yield
        return
    former = engine.pool
    pool = former.recreate()  # the copy keeps the application's listeners
    pool.__class__ = _unpooled(type(pool))
    engine.pool = pool
    try:
        yield
    finally:
        engine.pool = former


def _unpooled(kind: type[Any]) -> type[Any]:
    """Return a subclass of the pool class `kind` that behaves like `NullPool`.

    A real `NullPool` won't do. If the engine has its own `creator` function, CipherMQ must open a
    connection through the engine's pool to read the connection settings, and it refuses to do that
    with an async engine's `NullPool`.
    """
    null = import_module("sqlalchemy.pool").NullPool
    methods = {name: getattr(null, name) for name in ("_do_get", "_do_return_conn")}
    return type(kind.__name__, (kind,), methods)
