"""Releases the SQLite locks that a handler's call has left on an ORM's connections.

A query with unread rows holds a read lock even after its transaction has ended, and a session that
was never closed can hold the write lock. Python frees those objects late, because an exception's
traceback or a reference cycle keeps them alive. Until then, the application's writes would fail,
and so would the service's own record of the call.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.calls.call import HandlerCall

_POLL_INTERVAL: Final = 0.01

_log = get_logger("client")


class Query(Protocol):
    """A cursor that may have unread rows."""

    def read_ahead(self) -> None:
        """End the query in SQLite, and keep its remaining rows in memory."""

    def abandon(self) -> None:
        """End the query in SQLite, and drop its remaining rows."""


class _CallLocks:
    """The objects by which one call may hold a lock."""

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        self.queries: WeakKeyDictionary[Query, None] = WeakKeyDictionary()
        """The call's queries. Unlike a `WeakSet`, this can be listed while another thread adds."""
        self.writers: WeakSet[Any] = WeakSet()
        """The SQLAlchemy connections on which the call's own thread has uncommitted writes."""

    def release(self, call: HandlerCall, *, has_failed: bool) -> None:
        self._end_queries(has_failed=has_failed)
        if not self._has_write_lock():
            return
        _log.warning(
            "a handler has left a transaction open, which holds SQLite's write lock: it is rolled "
            "back, unless another thread commits it within the handler's timeout",
            remedy="open each session in a `with` block, and commit before the handler returns",
        )
        if not has_failed:
            self._wait_for_commit(call.handler_timeout)
        for connection in (uncommitted := list(filter(_is_writing, self.writers))):
            connection.connection.driver_connection.rollback()
            # The application may still have the session. If it went on, it would commit only the
            # second half of its transaction. An invalidated connection raises an error instead.
            connection.invalidate()
        if uncommitted and call.has_succeeded:
            # The job's writes are undone. If its message counted as done, they would be lost.
            call.has_succeeded = False
            raise TimeoutError(
                "the handler has left a transaction open, and nobody has committed it within "
                f"{call.handler_timeout:g} s: commit before the handler returns"
            )

    def _end_queries(self, *, has_failed: bool) -> None:
        for reference in self.queries.keyrefs():
            if (query := reference()) is None:
                continue
            if has_failed:
                query.abandon()
            else:
                query.read_ahead()  # the handler may have kept the result, or passed it on

    def _has_write_lock(self) -> bool:
        return any(map(_is_writing, self.writers))

    def _wait_for_commit(self, timeout: float) -> None:
        """Give another thread time to commit, because the message is about to count as done."""
        # Nobody can commit a session that the handler has just dropped. Only a reference cycle
        # keeps that session alive, and SQLAlchemy rolls it back when it is freed.
        gc.collect()
        # The wait has a deadline of its own, because a job that returns after its timeout still
        # counts as done.
        end = clock.source.monotonic() + timeout
        while self._has_write_lock() and clock.source.monotonic() < end:
            clock.source.sleep(_POLL_INTERVAL)


_current: ContextVar[_CallLocks | None] = ContextVar("ciphermq_call_locks", default=None)


@contextmanager
def releasing_locks(call: HandlerCall) -> Iterator[None]:
    """Wrap a handler's call. Afterwards, end its queries and roll back its open transactions.

    Raises `TimeoutError` if that undoes the writes of a job that would otherwise count as done.
    """
    locks = _CallLocks()
    token = _current.set(locks)
    has_failed = True
    try:
        yield
        has_failed = False
    finally:
        _current.reset(token)
        locks.release(call, has_failed=has_failed)


def note_query(query: Query) -> None:
    """Note a query that has just been run. This does nothing outside a handler's call."""
    if (locks := _current.get()) is not None:
        locks.queries[query] = None


def note_writer(connection: Any) -> None:
    """Note a SQLAlchemy connection that is about to take the write lock. This does nothing outside
    a handler's call, or in another thread, which may outlive the call and commit later.
    """
    if (locks := _current.get()) is not None and locks.thread == threading.get_ident():
        locks.writers.add(connection)


def forget_writer(connection: Any) -> None:
    """Note that a connection's transaction ends. The application may keep the connection, and its
    next transaction may only read.
    """
    if (locks := _current.get()) is not None and locks.thread == threading.get_ident():
        locks.writers.discard(connection)


def note_failed_commit(raw: Any) -> None:
    """Roll back a transaction of a handler whose commit has failed, on the driver's connection.

    SQLite keeps a transaction open after "database is locked". SQLAlchemy takes it for ended, and
    would return the connection to the pool with a lock that keeps even readers out.
    """
    if _current.get() is not None:
        raw.rollback()


def _is_writing(connection: Any) -> bool:
    with suppress(Exception):  # another thread may be closing the connection
        if not (connection.closed or connection.invalidated) and connection.in_transaction():
            return bool(connection.connection.driver_connection.in_transaction)
    return False
