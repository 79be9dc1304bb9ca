"""Lets Django empty, copy and drop a database that has an Outbox or an Inbox.

Django's `flush`, which also ends each `TransactionTestCase`, empties only tables that have models.
And PostgreSQL refuses to copy or drop a test database while one of CipherMQ's own connections is
open. Django sends no signal before these steps, so this module wraps the methods that perform them,
on each of Django's connections.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from django.db import router

from ciphermq.database.connection import close_all
from ciphermq.django.tables import APP_LABEL

_OUR_TABLES: Final = {
    # Look only in the current schema. Tables in a later schema of the search_path may hold another
    # application's messages.
    "postgresql": "SELECT tablename FROM pg_catalog.pg_tables WHERE schemaname = current_schema()"
    " AND tablename ~ '^ciphermq_(inbox_|outbox_|service_|claims$)' AND tablename !~ '_schema$'",
    # In SQLite, don't empty the table `ciphermq_outbox_relay`. There its single row is inserted
    # only when the table is created, so it would stay missing.
    "sqlite": "SELECT name FROM sqlite_master WHERE type = 'table'"
    " AND name REGEXP '^ciphermq_((inbox|outbox|service)_(?!schema$|relay$)|claims$)'",
}


def install(connection: Any, **_: object) -> None:
    """Make flushing, cloning and dropping work with CipherMQ's tables on a Django `connection`.

    A second call for the same connection does nothing.
    """
    if connection.vendor not in _OUR_TABLES or "sql_flush" in vars(connection.ops):
        return
    connection.ops.sql_flush = partial(_sql_flush, connection, connection.ops.sql_flush)
    creation = connection.creation
    for name in ("clone_test_db", "destroy_test_db"):
        setattr(creation, name, partial(_after_disconnecting, getattr(creation, name)))


def disconnect(**_: object) -> None:
    """Close CipherMQ's own database connections.

    Each connection reads Django's settings again when it is next used.
    """
    close_all()


def _after_disconnecting(method: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    disconnect()
    return method(*args, **kwargs)


def _sql_flush(
    connection: Any,
    sql_flush: Callable[..., object],
    /,
    style: object,
    tables: Sequence[str],
    **options: Any,
) -> object:
    # An application may call `sql_flush` to empty only some of its tables, and its messages must
    # then stay. So add CipherMQ's tables only if all of Django's tables are being emptied.
    introspection = connection.introspection
    everything = introspection.django_table_names(only_existing=True, include_views=False)
    if router.allow_migrate(connection.alias, APP_LABEL) and set(tables) == set(everything):
        with connection.cursor() as cursor:
            cursor.execute(_OUR_TABLES[connection.vendor])
            tables = [*tables, *(name for (name,) in cursor.fetchall())]
    return sql_flush(style, tables, **options)
