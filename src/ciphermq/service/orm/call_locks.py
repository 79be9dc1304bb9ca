"""Releases the SQLite locks that a handler's call has left on an ORM's connections.

A query with unread rows holds a read lock even after its transaction has ended, and a session that
was never closed can hold the write lock. Python frees those objects late, because an exception's
traceback or a reference cycle keeps them alive. Until then, the application's writes would fail,
and so would the service's own record of the call.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from ciphermq._common.telemetry import get_logger

_ROWS_KEPT: Final = 1000
"""How many unread rows of a query stay readable after the call has returned. The number is limited
because a handler may have left a loop over millions of rows early.
"""

_log = get_logger("client")


class Query(Protocol):
    """A cursor that may have unread rows."""

    def read_ahead(self, most: int | None) -> None:
        """End the query in SQLite. The next `most` rows stay readable, or all rows if None."""


class _CallLocks:
    """The objects by which one call may hold a lock."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.queries: WeakKeyDictionary[Query, int] = WeakKeyDictionary()
        """The call's queries, each with the id of the thread that has run it."""
        self.writers: WeakSet[Any] = WeakSet()
        """The SQLAlchemy connections on which the call's own thread has written."""

    def release(self, *, has_failed: bool) -> None:
        # Another thread may add a query meanwhile, and `keyrefs` makes its list in one step.
        for reference in self.queries.keyrefs():
            if (query := reference()) is None:
                continue
            if has_failed:
                query.read_ahead(0)
            else:
                # Work that the handler has started in another thread may still need all its rows.
                query.read_ahead(_ROWS_KEPT if self.queries[query] == self.thread else None)
        for connection in self.writers:
            _roll_back(connection)


_current: ContextVar[_CallLocks | None] = ContextVar("ciphermq_call_locks", default=None)


@contextmanager
def releasing_locks() -> Iterator[None]:
    """Wrap a handler's call. Afterwards, end its queries and roll back its open transactions."""
    locks = _CallLocks()
    token = _current.set(locks)
    has_failed = True
    try:
        yield
        has_failed = False
    finally:
        _current.reset(token)
        locks.release(has_failed=has_failed)


def note_query(query: Query) -> None:
    """Note a query that has just been run. This does nothing outside a handler's call."""
    if (locks := _current.get()) is not None:
        locks.queries[query] = threading.get_ident()


def note_writer(connection: Any) -> None:
    """Note a SQLAlchemy connection that is about to take the write lock. This does nothing outside
    a handler's call, or in another thread, which may outlive the call and commit later.
    """
    if (locks := _current.get()) is not None and locks.thread == threading.get_ident():
        locks.writers.add(connection)


def _roll_back(connection: Any) -> None:
    if connection.closed or connection.invalidated or not connection.in_transaction():
        return
    raw = connection.connection.driver_connection
    if raw.in_transaction:
        raw.rollback()
        # The application may still have the session. If it went on, it would commit only the second
        # half of its transaction. An invalidated connection raises an error instead.
        connection.invalidate()
        _log.warning(
            "a handler has left a transaction open, which held SQLite's write lock and has been "
            "rolled back",
            remedy="open each session in a `with` block, and commit before the handler returns",
        )
