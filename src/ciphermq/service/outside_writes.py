"""Warns when a handler writes through another ORM connection, outside the handler's transaction."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any, Final

from ciphermq.service import enclosing

_WRITE: Final = re.compile(r"\s*(?:insert|update|delete|merge)\b", re.IGNORECASE)


def watch_django() -> None:
    """Watch Django's new connections for writes outside a handler's transaction, if the application
    has imported Django. Idempotent.
    """
    if "django.db" in sys.modules:
        _watch_django()


@cache
def _watch_django() -> None:
    import_module("django.db.backends.signals").connection_created.connect(_django_connected)


def _django_connected(connection: Any, **_: object) -> None:
    if _django_executes not in connection.execute_wrappers:
        # Insert our wrapper at the front. When an application's `execute_wrapper` block ends,
        # Django removes the last wrapper in the list, which must not be ours.
        connection.execute_wrappers.insert(0, _django_executes)


def _django_executes(
    execute: Callable[..., object], sql: object, values: object, many: bool, context: Any
) -> object:
    transaction, connection = enclosing.present(), context["connection"]
    if transaction is not None and isinstance(sql, str) and _WRITE.match(sql):
        used = getattr(transaction.borrowed, "connection", None)
        if getattr(used, "alias", None) is None:
            transaction.warn_of_outside_write(
                "for Django's ORM, give the service `database=django.db.connection`, and define "
                "the handler without `async`"
            )
        elif connection is not used:
            transaction.warn_of_outside_write(
                "write in the handler's own thread, to the service's database; or make the write "
                f"to Django's database {connection.alias!r} idempotent"
            )
    return execute(sql, values, many, context)


def watch_engine(engine: Any) -> None:
    """Watch a blocking SQLAlchemy engine for commits outside a handler's transaction.
    Idempotent.
    """
    event = import_module("sqlalchemy.event")
    if not event.contains(engine, "commit", _engine_commits):
        event.listen(engine, "commit", _engine_commits)


def _engine_commits(connection: object) -> None:
    if (transaction := enclosing.present()) is not None:
        used = getattr(transaction.borrowed, "connection", None)
        if connection is not getattr(used, "sync_connection", used):
            transaction.warn_of_outside_write(
                "in place of a new session or connection of SQLAlchemy, use the handler's `db`, or "
                "`with service.transaction() as db:`"
            )
