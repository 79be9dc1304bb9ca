"""What an engine of SQLAlchemy adds to its URL: `connect_args`, and the work of its listeners."""

from __future__ import annotations

import inspect
from contextlib import closing
from importlib import import_module
from typing import Any

from ciphermq._common import threads
from ciphermq.errors import UsageError


def engine_of(where: object) -> Any:
    """The blocking engine, if `where` is an engine; otherwise None."""
    engine = getattr(where, "sync_engine", where)
    return engine if hasattr(engine, "dialect") and hasattr(engine, "pool") else None


def arguments(engine: Any) -> dict[str, Any]:
    """The driver's arguments that don't come from the URL. Calls the `do_connect` listeners."""
    # SQLAlchemy keeps `connect_args` only in the closure of the function that connects.
    creator = getattr(engine.pool, "_creator", None)
    is_usual = inspect.isfunction(creator) and creator.__module__ == "sqlalchemy.engine.create"
    kept = inspect.getclosurevars(creator).nonlocals if creator and is_usual else {}
    if "cparams" not in kept:
        raise _opaque("a `creator` or a pool of its own")
    positional, of_url = engine.dialect.create_connect_args(engine.url)
    given, keywords = list(positional), dict(kept["cparams"])
    for listener in engine.dialect.dispatch.do_connect:
        connection = listener(engine.dialect, None, given, keywords)
        if connection is not None:
            connection.close()
        if connection is not None or given != list(positional):
            raise _opaque("a `do_connect` listener that does more than set keyword arguments")
    return {name: value for name, value in keywords.items() if value != of_url.get(name)}


def _opaque(what: str) -> UsageError:
    return UsageError(
        f"SQLAlchemy's engine has {what}, so CipherMQ can't tell where and how it connects: give "
        "a URL with the same server, role, schema and TLS settings in place of the engine"
    )


async def session_settings(engine: Any) -> dict[str, str]:
    """The role and the search path of the engine's connections, if a listener may set them."""
    listeners = (*engine.pool.dispatch.connect, *engine.pool.dispatch.checkout)
    if all(getattr(each, "__module__", "").startswith("sqlalchemy.") for each in listeners):
        return {}
    run = import_module("sqlalchemy.util").greenlet_spawn if engine.dialect.is_async else None
    settings: dict[str, str] = await (run or threads.in_thread)(_ask, engine)
    return settings


def _ask(engine: Any) -> dict[str, str]:
    # The engine's own connections may all be in use, or belong to another event loop.
    pool = engine.pool.recreate()
    try:
        with closing(pool.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT current_setting('role'), current_setting('search_path')")
            return dict(zip(("role", "search_path"), cursor.fetchone(), strict=True))
    finally:
        pool.dispose()
