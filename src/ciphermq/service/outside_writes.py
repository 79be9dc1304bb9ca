"""Refuses a handler's write on a second connection to the service's database.

Such a write would stay if the handler failed, and would be repeated at each attempt. We see an
ORM's statements and the blocks of `Service.transaction`, but not a driver's own connections.

Reads and commit hooks may use a second session. We can't see a write that an SQL function makes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import Any, Final

from ciphermq.database.guard import writes_rows
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import UsageError
from ciphermq.service import enclosing

_REFUSAL: Final = (
    "a handler can't write on a second connection to the service's database, because each retry "
    "would repeat that write: use the handler's `db` or `service.transaction()`, in the handler's "
    "own thread or task, or give the handler `transaction=False`"
)

_is_allowed: ContextVar[bool] = ContextVar("ciphermq_outside_writes", default=False)


@contextmanager
def allowed() -> Iterator[None]:
    """Allow such writes during the block, for an `on_start` function or a rollback's listener."""
    token = _is_allowed.set(True)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def _handlers_transaction() -> enclosing.EnclosingTransaction | None:
    return None if _is_allowed.get() else enclosing.present()


def check_unwritten() -> Operation[None]:
    """Raise `UsageError` if this PostgreSQL transaction has written beside a handler's."""
    if _handlers_transaction() is not None:
        ((has_written,),) = yield Sql("SELECT txid_current_if_assigned() IS NOT NULL")
        if has_written:
            raise UsageError(_REFUSAL)


def watch_django() -> None:
    """Watch Django's new connections, if the application has imported Django. Idempotent."""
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
    if (transaction := _handlers_transaction()) is not None:
        connection = context["connection"]
        used: Any = getattr(transaction.borrowed, "connection", None)
        if connection is not used and isinstance(sql, str) and writes_rows(sql):
            if not hasattr(used, "alias"):
                transaction.warn_of_django()
            elif connection.alias == used.alias:
                raise UsageError(_REFUSAL)
    return execute(sql, values, many, context)


def watch_engine(engine: Any) -> None:
    """Watch the statements of a blocking SQLAlchemy engine. Idempotent."""
    event = import_module("sqlalchemy.event")
    if not event.contains(engine, "before_cursor_execute", _engine_executes):
        event.listen(engine, "before_cursor_execute", _engine_executes)


def _engine_executes(connection: Any, _cursor: object, sql: str, *_: object) -> None:
    if (transaction := _handlers_transaction()) is None:
        return
    used: Any = getattr(transaction.borrowed, "connection", None)
    used = getattr(used, "sync_connection", None) or getattr(used, "sync_session", used)
    if connection is used or not writes_rows(sql):
        return
    if getattr(used, "twophase", False):  # such a session brings its own connection
        used = used.connection()
    # The engine may be that of another service in this process. Engines that differ only in their
    # execution options share a pool.
    pool = getattr(getattr(used, "engine", None), "pool", None)
    if connection is not used and connection.engine.pool is pool:
        raise UsageError(_REFUSAL)
