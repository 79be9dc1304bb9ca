"""The transaction of a task that runs in its caller's process, as with `task_always_eager`.

Such a task needs no Outbox and no Inbox, so its database may also be the SQLite of a test.
"""

from __future__ import annotations

from contextlib import nullcontext
from importlib import import_module
from typing import Any


def is_django(connection: object) -> bool:
    """Whether this is a connection of Django."""
    return hasattr(connection, "in_atomic_block")


def atomic(connection: Any) -> Any:
    """A savepoint in the caller's transaction, or a transaction if none is open."""
    if is_django(connection):
        return import_module("django.db.transaction").atomic(connection.alias)
    if (session := _of_sqlalchemy(connection)) is not None:
        return session.begin_nested() if session.in_transaction() else session.begin()
    return nullcontext() if connection is None else connection.transaction()


def begin_as_a_call_would(connection: Any) -> None:
    """Begin the transaction that adding to the Outbox would begin, which the caller commits."""
    if (session := _of_sqlalchemy(connection)) is not None:
        if not session.in_transaction():
            session.begin()
    elif connection is not None and not is_django(connection):
        connection.execute("SELECT 1")


def _of_sqlalchemy(connection: Any) -> Any:
    if not hasattr(connection, "begin_nested"):
        return None
    return connection() if hasattr(connection, "registry") else connection  # a `scoped_session`
