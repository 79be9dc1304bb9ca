"""Checks the `db` of a send as an Outbox does, and marks its transaction.

The kind of database is that of `db`: a test may give its routes another than the service's.
"""

from __future__ import annotations

import sqlite3
import sys
import traceback
from collections import deque
from typing import Any, Final

from ciphermq.client.database import failures, private_attributes
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.drivers import driver_of
from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.client.sqlite import begin_as_a_write_would
from ciphermq.errors import UsageError
from ciphermq.service.orm.sources import orm_connection, sqlite_connection
from ciphermq.testing.inline.marks import SendMark
from ciphermq.testing.inline.postgres_marks import PostgresMark, subtransaction_id
from ciphermq.testing.inline.sqlite_marks import SqliteMark


class _WithoutTables(ApplicationSide):
    def __init__(self) -> None:
        super().__init__(TABLES)
        self._checked = True


_POSTGRES = _WithoutTables()

_IN_AUTOCOMMIT: Final = ("django.core.handlers.base", "django.core.management.base")


def mark(db: Any) -> SendMark:
    """Mark the open transaction of a blocking `db`. Raises `UsageError` without one."""
    if is_django(db):
        return _mark_in_django(db)
    connection = failures.unwrapped(orm_connection(db))
    if isinstance(connection, sqlite3.Connection):
        return _mark_in_sqlite(connection)
    if hasattr(connection, "exec_driver_sql") and connection.dialect.name == "sqlite":
        raw = sqlite_connection(connection)
        if not connection.in_transaction():  # or its `commit` would do nothing
            connection.begin()
        return _mark_in_sqlite(raw)
    return _mark_in_postgres(connection)


async def mark_async(db: Any) -> SendMark:
    """Do what `mark` does, on an asynchronous `db`."""
    xid = await _POSTGRES.run_async(db, subtransaction_id())
    driver: Any = driver_of(db)
    await driver.connect()
    return PostgresMark(private_attributes.driver_connection(driver.raw()), xid)


def is_django(db: object) -> bool:
    """Whether it is Django's connection."""
    return failures.library(db) == "django" and hasattr(db, "in_atomic_block")


def bound_connection(db: Any) -> Any:
    """The connection to which a test has bound this session of SQLAlchemy, or None."""
    bind = getattr(db, "bind", None) if failures.library(db) == "sqlalchemy" else None
    return bind if hasattr(bind, "in_transaction") else None


def engine_url(db: Any) -> Any:
    """The URL of the engine under SQLAlchemy's bound session or connection, or None."""
    if failures.library(db) != "sqlalchemy":
        return None
    return getattr(getattr(db, "bind", None) or getattr(db, "engine", None), "url", None)


def _mark_in_postgres(connection: object) -> SendMark:
    xid = _POSTGRES.run(connection, subtransaction_id())
    return PostgresMark(private_attributes.driver_connection(driver_of(connection).raw()), xid)


def _mark_in_sqlite(raw: sqlite3.Connection) -> SendMark:
    if not begin_as_a_write_would(raw):
        raise _autocommit("execute BEGIN first")
    return SqliteMark(raw)


def _mark_in_django(db: Any) -> SendMark:
    db.validate_no_broken_transaction()
    if db.get_autocommit() or _lacks_own_transaction(db):
        raise _autocommit("send inside `with transaction.atomic():`, or set ATOMIC_REQUESTS")
    if db.vendor == "sqlite":
        return _mark_in_sqlite(sqlite_connection(db))
    counted = db.queries_log  # by `assertNumQueries`
    db.queries_log = deque()
    try:
        return _mark_in_postgres(db)
    finally:
        db.queries_log = counted


def _lacks_own_transaction(db: Any) -> bool:
    """A TestCase's transaction would hide that this view, commit hook or management command fails
    in production. Other code may rely on its caller's transaction."""
    if not (db.atomic_blocks and getattr(db.atomic_blocks[-1], "_from_testcase", False)):
        return False
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: SLF001 - it is documented
        module = frame.f_globals.get("__name__")
        if module in ("unittest.suite", "_pytest.runner"):  # `test` is a command too
            break
        if module in _IN_AUTOCOMMIT or frame.f_code.co_name == "captureOnCommitCallbacks":
            return True
    return False


def _autocommit(remedy: str) -> UsageError:
    return UsageError(
        "`db` is in autocommit mode and the application has no open transaction, so the message "
        f"and your own changes would not be committed together: {remedy}"
    )
