"""Makes Django's views wait for SQLite's write lock, and not fail, when a service writes too.

Django's `atomic` begins a transaction with a plain ``BEGIN``. Suppose that the transaction reads,
and a handler or the relay then writes. The transaction's first write now fails at once with
"database is locked". So this module sends ``BEGIN IMMEDIATE`` instead, which waits for the lock at
the start, unless the project has set Django's option ``transaction_mode``.

This module also tracks the connection's open cursors, for the reason that `orm.sqlite_cursors`
gives.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import Any

from ciphermq._common import django_connections
from ciphermq._common.telemetry import get_logger
from ciphermq.service.orm.sqlite_cursors import OpenCursors
from ciphermq.service.sqlite.rollback_journal import EarlyWriteLock, note_wal_remedy

_aliases: set[str] = set()

_log = get_logger("client")


def install(alias: str) -> None:
    """Call `prepare_connection` for the current and future connections of a Django database alias,
    if they use SQLite. Idempotent.
    """
    _aliases.add(alias)
    import_module("django.db.backends.signals").connection_created.connect(_connected)
    for connection in django_connections.of_this_thread():
        _connected(connection)


def _connected(connection: Any, **_: object) -> None:
    if connection.alias in _aliases and connection.vendor == "sqlite":
        prepare_connection(connection)


def prepare_connection(connection: Any) -> None:
    """Add our execute wrapper to one of Django's SQLite connections. Idempotent."""
    settings = connection.settings_dict
    is_deferred = str(settings["OPTIONS"].get("transaction_mode")).upper() == "DEFERRED"
    if settings["ATOMIC_REQUESTS"] and not (is_deferred or connection.is_in_memory_db()):
        _warn_of_atomic_requests(connection.alias)
    if not any(isinstance(each, _Statements) for each in connection.execute_wrappers):
        # Insert our wrapper at the front. When an application's `execute_wrapper` block ends,
        # Django removes the last wrapper in the list, which must not be ours.
        statements = _Statements()
        connection.execute_wrappers.insert(0, statements)
        # Django has no hook before a commit.
        connection.commit = partial(statements.commit, connection, connection.commit)


class _Statements:
    """An execute wrapper for one Django connection. It turns ``BEGIN`` into ``BEGIN IMMEDIATE``,
    and makes open cursors read their remaining rows before a write.
    """

    def __init__(self) -> None:
        self._cursors = OpenCursors()
        self._write_lock = EarlyWriteLock()

    def commit(self, connection: Any, djangos_commit: Callable[[], None]) -> None:
        """Commit in place of the method `commit` of Django's `connection`."""
        raw = connection.connection
        if raw is not None and not connection.in_atomic_block:
            with connection.wrap_database_errors:
                self._write_lock.before_commit(raw)
        try:
            djangos_commit()
        except Exception as error:
            note_wal_remedy(error, connection.connection)
            raise

    def __call__(
        self, execute: Callable[..., object], sql: object, values: object, many: bool, context: Any
    ) -> object:
        connection, wrapper = context["connection"], context["cursor"]
        raw = wrapper.cursor.connection
        locks_early = sql == "BEGIN" and not connection.is_in_memory_db()
        self._cursors.before(sql, raw)
        self._write_lock.before(sql, raw)
        try:
            result = execute("BEGIN IMMEDIATE" if locks_early else sql, values, many, context)
        except Exception as error:
            note_wal_remedy(error, raw)
            raise
        if locks_early:
            self._write_lock.taken(raw)
        if wrapper.cursor.description is None:
            return result
        returns_cursor = result is wrapper.cursor
        wrapper.cursor = self._cursors.watch(wrapper.cursor)
        return wrapper.cursor if returns_cursor else result


@cache
def _warn_of_atomic_requests(alias: str) -> None:
    _log.warning(
        "with ATOMIC_REQUESTS on SQLite, every page takes the write lock and waits for running "
        "handlers, even a page that only reads",
        database=alias,
        remedy="remove ATOMIC_REQUESTS, and put `transaction.atomic` on the views that write",
    )
