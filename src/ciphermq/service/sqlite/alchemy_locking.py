"""Prepares SQLAlchemy's engine for a SQLite file to which a service now writes too.

Python's driver sends ``BEGIN`` only before the first write. A savepoint before that write is a
transaction of its own, and releasing the savepoint commits. Messages sent inside it would survive
the application's rollback. So we begin the transaction before the savepoint. This module also
tracks the engine's open cursors, for the reason that `orm.sqlite_cursors` gives.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any, Final
from weakref import WeakSet, ref

from ciphermq._common.telemetry import get_logger
from ciphermq.database import failures
from ciphermq.database.guard import writes_rows
from ciphermq.database.sqlite import sqlite_locks
from ciphermq.database.sqlite.store import write_would_begin
from ciphermq.errors import UsageError
from ciphermq.service.orm import flask_apps
from ciphermq.service.orm.call_locks import forget_writer, note_failed_commit, note_writer
from ciphermq.service.orm.sources import AlchemySource, source_of
from ciphermq.service.orm.sqlite_cursors import cursors_of
from ciphermq.service.sqlite.rollback_journal import EarlyWriteLock, note_wal_remedy

_PLAIN_BEGIN: Final = re.compile(r"\s*begin(\s+deferred)?(\s+transaction)?[\s;]*$", re.IGNORECASE)
_TAKES_WRITE_LOCK: Final = re.compile(
    r"\s*(create|drop|alter|begin\s+(immediate|exclusive))\b", re.IGNORECASE
)
"""Matches the statements that take the write lock without changing rows."""
_WRITE_LOCK_KEY: Final = "ciphermq_write_lock"
_IN_MEMORY: Final = (None, "", ":memory:")

_engines: WeakSet[Any] = WeakSet()
_watched: WeakSet[Any] = WeakSet()
"""The objects given as a service's `database` whose sessions already have our `after_begin`
listener.
"""
_installing = threading.Lock()

_log = get_logger("client")


def install(where: Any) -> None:
    """Add our SQLite listeners to the engine of a service's `database`. If its sessions have no
    engine yet, do that when they first begin a transaction.

    This can't wait until the first send, because a view may make a savepoint before it uses the
    service.
    """
    where = failures.unwrapped(where)
    scoped = where.session if flask_apps.is_extension(where) else where
    if hasattr(scoped, "pool"):
        prepare_engine(where)
        return
    factory = getattr(scoped, "session_factory", scoped)
    if not _makes_blocking_sessions(factory):
        return
    if (bind := factory.kw.get("bind")) is not None:
        prepare_engine(bind.engine)
        if bind.dialect.name != "sqlite":
            return
    with _installing:
        if where not in _watched:
            _watched.add(where)
            import_module("sqlalchemy.event").listen(
                factory, "after_begin", _engine_preparer(ref(where))
            )


def _makes_blocking_sessions(factory: Any) -> bool:
    """Return whether `factory` is a `sessionmaker` of blocking sessions, the only kind that accepts
    listeners.
    """
    orm = import_module("sqlalchemy.orm")
    return isinstance(factory, orm.sessionmaker) and issubclass(factory.class_, orm.Session)


def _engine_preparer(weak_where: ref[Any]) -> Callable[[object, object, Any], None]:
    """Return an `after_begin` listener that calls `prepare_engine` for the engine of the service's
    `database`. The listener refers to that `database` weakly, so as not to keep it alive.
    """

    def session_began(_session: object, _transaction: object, connection: Any) -> None:
        where = weak_where()
        if (
            where is not None
            and connection.dialect.name == "sqlite"
            and connection.engine not in _engines
        ):
            with suppress(UsageError):  # the service's first use will raise the same error
                source = source_of(where)
                if isinstance(source, AlchemySource):
                    prepare_engine(source.engine)

    return session_began


def prepare_engine(engine: Any) -> None:
    """Add our listeners for savepoints and cursors, if `engine` is a blocking engine for SQLite.
    Idempotent.
    """
    if engine in _engines or engine.dialect.name != "sqlite" or engine.dialect.is_async:
        return
    event = import_module("sqlalchemy.event")
    with _installing:
        if engine not in _engines:
            event.listen(engine, "savepoint", _before_savepoint)
            event.listen(engine, "before_cursor_execute", _before_statement)
            event.listen(engine, "after_cursor_execute", _after_statement)
            event.listen(engine, "commit", _before_commit)
            event.listen(engine, "rollback", forget_writer)
            event.listen(engine, "handle_error", _after_error)
            _engines.add(engine)


def _before_savepoint(connection: Any, _name: object) -> None:
    if write_would_begin(connection.connection.driver_connection):
        # If a SQLite transaction reads first, its later write fails at once when another connection
        # has written in between. So we take the write lock at the start.
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        write_lock = connection.info[_WRITE_LOCK_KEY] = EarlyWriteLock()
        write_lock.taken(connection.connection.driver_connection)


def _before_commit(connection: Any) -> None:
    forget_writer(connection)
    if not connection.invalidated and (write_lock := connection.info.pop(_WRITE_LOCK_KEY, None)):
        write_lock.before_commit(connection.connection.driver_connection)


def _after_error(context: Any) -> None:
    error, connection = context.sqlalchemy_exception, context.connection
    if (
        error is not None
        and connection is not None
        and not (connection.closed or connection.invalidated)
    ):
        raw = connection.connection.driver_connection
        note_wal_remedy(error, raw)
        is_commit = context.statement is None and context.execution_context is None
        if is_commit and sqlite_locks.is_busy(context.original_exception):
            note_failed_commit(raw)


def _before_statement(connection: Any, cursor: Any, statement: str, *_: object) -> None:
    cursors_of(connection).before(statement, cursor.connection)
    if (write_lock := connection.info.get(_WRITE_LOCK_KEY)) is not None:
        write_lock.before(statement, cursor.connection)
    if writes_rows(statement) or _TAKES_WRITE_LOCK.match(statement):
        note_writer(connection)
    elif _PLAIN_BEGIN.match(statement) and connection.engine.url.database not in _IN_MEMORY:
        _warn_of_plain_begin()


def _after_statement(
    connection: Any, cursor: Any, _sql: str, _values: object, context: Any, _many: bool
) -> None:
    if cursor.description is not None and getattr(context, "cursor", None) is cursor:
        context.cursor = cursors_of(connection).watch(cursor)


@cache
def _warn_of_plain_begin() -> None:
    # We only warn, and don't turn the application's BEGIN into BEGIN IMMEDIATE. Otherwise even
    # read-only sessions would take the write lock, and two sessions in one thread would wait for
    # each other.
    _log.warning(
        "the engine sends a plain BEGIN. A transaction that reads and then writes fails with "
        '"database is locked" if the service has written in between',
        remedy="remove the listener that sends BEGIN and the one that sets `isolation_level`, "
        "since savepoints now work without them; or send BEGIN IMMEDIATE",
    )
