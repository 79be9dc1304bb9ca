"""The transaction of a task that runs in its caller's process, as with `task_always_eager`.

Such a task needs no Outbox and no Inbox, so it also works with a test's SQLite database.
"""

from __future__ import annotations

from contextlib import nullcontext
from importlib import import_module
from typing import Any


def is_django(connection: object) -> bool:
    """Return whether `connection` is one of Django's database connections."""
    return hasattr(connection, "in_atomic_block")


def atomic(connection: Any) -> Any:
    """Return a context manager for a savepoint, or for a transaction if none is open."""
    if is_django(connection):
        return import_module("django.db.transaction").atomic(connection.alias)
    if (session := _of_sqlalchemy(connection)) is not None:
        return session.begin_nested() if session.in_transaction() else session.begin()
    return nullcontext() if connection is None else connection.transaction()


def begin_as_a_call_would(connection: Any) -> None:
    """Begin a transaction on `connection`, as a task call does when Celery is not eager.

    Calling a task normally adds it to the Outbox, which begins a transaction. With
    `task_always_eager` the task runs at once instead. Beginning the transaction here lets the
    caller still commit or roll back, which then applies to the task's work.
    """
    if (session := _of_sqlalchemy(connection)) is not None:
        if not session.in_transaction():
            session.begin()
    elif connection is not None and not is_django(connection):
        connection.execute("SELECT 1")


def _of_sqlalchemy(connection: Any) -> Any:
    if not hasattr(connection, "begin_nested"):
        return None
    return connection() if hasattr(connection, "registry") else connection  # a `scoped_session`
