"""Checks the `db` of a send as an Outbox does, and tracks whether its transaction commits.

The kind of database is taken from `db`, not from the service. A test may give the application's web
routes another database than the service has.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from contextlib import suppress
from importlib import import_module
from typing import Any

from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.database import failures, private_attributes
from ciphermq.database.application import ApplicationSide
from ciphermq.database.drivers import driver_of
from ciphermq.database.sqlite.store import begin_as_a_write_would
from ciphermq.errors import UsageError
from ciphermq.service.orm.sources import orm_connection, sqlite_connection
from ciphermq.testing.inline import django_transactions
from ciphermq.testing.inline.aiosqlite_database import aiosqlite_connection, begin_on_aiosqlite
from ciphermq.testing.inline.marks import SendMark
from ciphermq.testing.inline.postgres_marks import PostgresMark, subtransaction_id
from ciphermq.testing.inline.sqlite_marks import SqliteMark


class _WithoutTables(ApplicationSide):
    def __init__(self) -> None:
        super().__init__(TABLES)
        self._checked = True


_POSTGRES = _WithoutTables()


def mark(db: Any, method: str = "send") -> SendMark:
    """Return a `SendMark` that tracks whether the open transaction of a blocking `db` commits.

    Raises `UsageError` if no transaction is open. `method` is the caller's name, for that error.
    """
    if is_django(db):
        return _mark_in_django(db, method)
    connection = failures.unwrapped(orm_connection(db))
    if isinstance(connection, sqlite3.Connection):
        return _mark_in_sqlite(connection)
    if hasattr(connection, "exec_driver_sql") and connection.dialect.name == "sqlite":
        raw = sqlite_connection(connection)
        if not connection.in_transaction():  # otherwise SQLAlchemy's `commit` would do nothing
            connection.begin()
        return _mark_in_sqlite(raw, connection.get_transaction())
    return _mark_in_postgres(connection)


async def mark_async(db: Any) -> SendMark:
    """Do what `mark` does, on an asynchronous `db`."""
    if (connection := await aiosqlite_connection(db)) is not None:
        if not await connection.run_sync(begin_on_aiosqlite):
            raise _autocommit("execute BEGIN first")
        blocking = connection.sync_connection
        raw = blocking.connection.driver_connection
        return await SqliteMark(raw, blocking.get_transaction()).write_async()
    xid = await _POSTGRES.run_async(db, subtransaction_id())
    driver: Any = driver_of(db)
    await driver.connect()
    return PostgresMark(private_attributes.driver_connection(driver.raw()), xid)


def is_django(db: object) -> bool:
    """Return whether `db` is a Django connection."""
    return failures.library(db) == "django" and hasattr(db, "in_atomic_block")


def session_of(db: Any) -> Any:
    """Return the blocking SQLAlchemy session behind `db`, or None if `db` is not a session."""
    if failures.library(db) != "sqlalchemy" or not hasattr(db, "get_bind"):
        return None
    session = db() if hasattr(db, "registry") else db  # a `scoped_session`
    return getattr(session, "sync_session", session)


def bound_connection(db: Any) -> Any:
    """Return the connection to which a test has bound the SQLAlchemy session `db`, or None."""
    if (session := session_of(db)) is None:
        return None
    bind = db.bind
    # With Flask-SQLAlchemy, `bind` can be None although the test has bound the session: the test
    # puts its connection into the extension's `engines` dict. So ask `get_bind`, which reads that
    # dict.
    if bind is None and not _is_made_by_service(session):
        with suppress(import_module("sqlalchemy.exc").UnboundExecutionError):
            bind = session.get_bind()
    return bind if hasattr(bind, "in_transaction") else None


def is_on(db: Any, test_connection: object) -> bool:
    """Return whether `db` uses the connection of the test's transaction.

    This function doesn't recognise a session that the test has bound to a connection, so the caller
    must check `bound_connection` first.
    """
    if test_connection is None:
        return False
    if (session := session_of(db)) is not None:
        return _is_made_by_service(session)
    return db is test_connection or type(db) is not type(test_connection)


def _is_made_by_service(session: object) -> bool:
    """Return whether a service has made this SQLAlchemy session.

    A service binds a session to the service's connection by setting `get_bind` on the instance, so
    we look for that attribute.
    """
    return "get_bind" in vars(session)


def engine_url(db: Any) -> Any:
    """Return the URL of the engine behind a SQLAlchemy session or connection, or None."""
    if failures.library(db) != "sqlalchemy":
        return None
    return getattr(getattr(db, "bind", None) or getattr(db, "engine", None), "url", None)


def _mark_in_postgres(connection: object) -> SendMark:
    xid = _POSTGRES.run(connection, subtransaction_id())
    return PostgresMark(private_attributes.driver_connection(driver_of(connection).raw()), xid)


def _mark_in_sqlite(raw: sqlite3.Connection, transaction: object = None) -> SendMark:
    if not begin_as_a_write_would(raw):
        raise _autocommit("execute BEGIN first")
    return SqliteMark(raw, transaction).write()


def _mark_in_django(db: Any, method: str) -> SendMark:
    db.validate_no_broken_transaction()
    if db.get_autocommit() or django_transactions.would_autocommit(db):
        setting = "" if db.vendor == "sqlite" else ", or set ATOMIC_REQUESTS"
        raise _autocommit(f"{method} inside `with transaction.atomic():`{setting}")
    if db.vendor == "sqlite":
        return _mark_in_sqlite(sqlite_connection(db))
    counted = db.queries_log  # hide our queries from the test's `assertNumQueries`
    db.queries_log = deque()
    try:
        return _mark_in_postgres(db)
    finally:
        db.queries_log = counted


def _autocommit(remedy: str) -> UsageError:
    return UsageError(
        "`db` is in autocommit mode and the application has no open transaction, so the message "
        f"and your own changes would not be committed together: {remedy}"
    )
