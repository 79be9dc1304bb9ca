"""Cleans up Django's database connections around each handler call, as around a request.

Django closes broken or old connections, and returns connections to the pool, only at the start and
end of a request. A worker has no requests. So without this module, every message after a restart of
the database would fail, and idle handler threads would hold the whole pool. This module never
imports Django before the application has done so.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

from ciphermq._common import local_variables
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import UsageError

_REMEDY: Final = "don't `yield` inside `atomic`: put the block around the loop over the generator"

_log = get_logger("client")


def is_used() -> bool:
    """Return whether the application has imported Django's ORM."""
    return "django.db" in sys.modules


@contextmanager
def as_in_request() -> Iterator[None]:
    """Close this thread's unusable and obsolete connections, before and after the block."""
    # If a connection already has an open transaction, that belongs to the code that runs the
    # service, such as a Django TestCase. So leave such a connection alone.
    callers = [each for each in of_this_thread() if _has_transaction(each)]
    _each_except(callers, _close_if_old)
    try:
        yield
    finally:
        _end_open_blocks(_inside_atomic_except(callers))
        _each_except(callers, _close_if_old)


def call_as_in_request[T](handler: Callable[[Any], T], argument: object) -> T:
    """Call a handler in the scope of `as_in_request`, as `call_ending_blocks` does."""
    with as_in_request():
        return call_ending_blocks(partial(handler, argument))


def call_ending_blocks[T](
    work: Callable[[], T],
    on_rollback: Callable[[], object] | None = None,
    *,
    successes: tuple[type[BaseException], ...] = (),
) -> T:
    """Call `work`, and roll back the `atomic` blocks that it leaves open.

    If `work` has returned, it would count as done although its writes are lost. So a rollback then
    raises `UsageError`, unless the caller deals with the rollback itself in `on_rollback`. An
    exception in `successes` would count as done too, so it is replaced with that `UsageError`.
    """
    # This is not a context manager, because `__exit__` gets the traceback as an argument, and so
    # would keep a generator alive that is suspended inside `atomic`.
    callers = inside_atomic()
    try:
        result = work()
    except BaseException as error:
        if connections := _inside_atomic_except(callers):
            local_variables.remove_from(error)
            _end_open_blocks(connections)
            if isinstance(error, successes):
                raise open_block_error() from error
        raise
    if connections := _inside_atomic_except(callers):
        _end_open_blocks(connections)
        if on_rollback is None:
            raise open_block_error()
        on_rollback()
    return result


async def as_in_async_request[T](
    call: Awaitable[T], on_rollback: Callable[[], object] | None = None
) -> T:
    """Await `call`, with a separate thread for its ORM queries, as Django's ASGI handler does.

    If `call` leaves an `atomic` block open in that thread, the block is rolled back. `on_rollback`
    is then called if it is given. Otherwise a `call` that has returned fails with `UsageError`.
    """

    errors: list[BaseException] = []

    def clean_up() -> None:
        if connections := inside_atomic():
            for error in errors:
                local_variables.remove_from(error)
            _end_open_blocks(connections)
        close_all()
        if connections and on_rollback is not None:
            on_rollback()
        elif connections and not errors:
            raise open_block_error()

    asgiref = import_module("asgiref.sync")
    async with asgiref.ThreadSensitiveContext() as context:
        try:
            return await call
        except BaseException as error:  # noqa: BLE001 - raised below
            # asgiref would hold the traceback of an error that is being handled during `clean_up`,
            # and so keep the handler's generators alive.
            errors.append(error)
        finally:
            # asgiref starts its thread only when the call first runs synchronous code, such as an
            # ORM query. If there is no such thread, there are no connections to close.
            if context in asgiref.SyncToAsync.context_to_thread_executor:
                await asgiref.sync_to_async(clean_up)()
        raise errors.pop()


async def refuse_open_blocks() -> None:
    """Raise `UsageError` if an `atomic` block is open in the thread of the enclosing
    `as_in_async_request`. That function rolls the block back when it ends.
    """
    asgiref = import_module("asgiref.sync")
    context = asgiref.SyncToAsync.thread_sensitive_context.get(None)
    has_thread = context in asgiref.SyncToAsync.context_to_thread_executor
    if has_thread and await asgiref.sync_to_async(inside_atomic)():
        raise open_block_error()


def close_all() -> None:
    """Close the connections of a thread that is about to end, except those in an atomic block."""
    _each_except(inside_atomic(), lambda it: it.close())


def inside_atomic() -> list[Any]:
    """Return this thread's connections that are inside an `atomic` block."""
    return [each for each in of_this_thread() if each.in_atomic_block]


def open_block_error() -> UsageError:
    """Return the error for code whose writes are rolled back because it has left `atomic` open."""
    return UsageError(
        "an `atomic` block was left open, as in a suspended generator, so its transaction is "
        f"rolled back; {_REMEDY}"
    )


def discard(connection: Any) -> None:
    """Roll back and close a connection that a handler has left inside `atomic`, for example in a
    suspended generator. Django connects again at the next query.
    """
    _log.warning(
        "a handler has left an `atomic` block open, so its connection is rolled back and closed",
        database=connection.alias,
        remedy=_REMEDY,
    )
    # If a connection is closed inside `atomic`, Django refuses to reconnect until the block has
    # ended, which may never happen. So we first make Django forget the block.
    connection.in_atomic_block = False
    connection.closed_in_transaction = False
    connection.needs_rollback = False
    connection.atomic_blocks = []
    connection.savepoint_ids = []
    # On SQLite, closing alone would keep the write lock for as long as a cursor is alive.
    with suppress(Exception):  # the connection may be closed or broken
        connection.rollback()
    with suppress(Exception):
        connection.close()
        if connection.connection is not None:  # Django never closes a database in memory
            connection.set_autocommit(connection.settings_dict["AUTOCOMMIT"])


def _inside_atomic_except(others: list[Any]) -> list[Any]:
    return [each for each in inside_atomic() if each not in others]


def _has_transaction(connection: Any) -> bool:
    return connection.in_atomic_block or (
        connection.connection is not None and not connection.autocommit
    )


def _end_open_blocks(connections: list[Any]) -> None:
    # A generator that is suspended inside `atomic` may be garbage in a reference cycle. Its exit
    # acts on the connection of whichever thread collects it, and would roll back the first half of
    # a block that is open there. So the generator must end now, in its own thread.
    if connections:
        gc.collect()
    for connection in connections:
        discard(connection)


def _close_if_old(connection: Any) -> None:
    connection.queries_log.clear()  # with DEBUG on, Django records every query here
    connection.close_if_unusable_or_obsolete()


def _each_except(others: list[Any], step: Callable[[Any], object]) -> None:
    for connection in of_this_thread():
        if connection not in others:
            # A failed check must not fail the message, and a database backend may raise anything.
            with suppress(Exception):
                step(connection)


def of_this_thread() -> list[Any]:
    """Return the connections that Django has created for this thread so far."""
    with suppress(Exception):  # Django is not used, or another thread is still importing it
        if sys.modules["django.conf"].settings.configured:
            connections = sys.modules["django.db"].connections
            if sys.modules["django"].VERSION < (4, 1):
                return list(connections.all())
            return list(connections.all(initialized_only=True))
    return []
