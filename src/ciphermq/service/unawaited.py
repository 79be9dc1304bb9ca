"""Prevents a commit if the application forgot to await a coroutine that uses the transaction's
`db`.

Python only warns of a missing `await`. The rest of the handler would commit, and its sender would
get a receipt, although a statement has never run or a message was never stored.
"""

from __future__ import annotations

import inspect
import sqlite3
import warnings
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache, wraps
from typing import Any, cast

from ciphermq.database import failures, private_attributes
from ciphermq.errors import UsageError

_Send = Coroutine[Any, Any, object]


class _AsyncWork:
    """The context manager that `requiring_await` returns. It tracks the coroutines that were given
    its `db`, and raises on exit if one of them was never awaited.
    """

    def __init__(self, db: object) -> None:
        self.sends: list[_Send] = []
        self.dropped = ""
        """The name of a coroutine that was given this `db` and was garbage-collected without being
        awaited, or empty text.
        """
        self._key = _key(db)

    def __enter__(self) -> None:
        self._outer = _blocks.get(self._key)
        _blocks[self._key] = self

    def __exit__(self, kind: object, *_: object) -> None:
        _blocks.pop(self._key, None)
        # If this block was nested in another block for the same connection, as with a savepoint,
        # register that outer block again.
        if self._outer is not None:
            _blocks[self._key] = self._outer
        if kind is not None:
            return
        for send in self.sends:
            if not _has_ended(send):
                name = getattr(send, "__qualname__", "send_async").rpartition(".")[2]
                raise UsageError(
                    f"`{name}` was not awaited, so the transaction is rolled back: write `await` "
                    f"before it, or call `{name.removesuffix('_async')}` in a plain function"
                )
        if self.dropped:
            raise UsageError(
                f"`{self.dropped}` was not awaited, so the transaction is rolled back: write "
                "`await` before it"
            )


_blocks: dict[int, _AsyncWork] = {}
"""The open `requiring_await` blocks, by the `_key` of their connection. A context variable wouldn't
work, because a framework may enter and leave a block in different contexts.
"""


def watched[F: Callable[..., _Send]](method: F) -> F:
    """Decorate `send_async` or `cancel_async`, so that a call without `await` is noticed.

    Each coroutine that the method returns is registered with the open `requiring_await` block for
    the call's `db`. On exit, that block raises if one of them has not finished.
    """

    @wraps(method)
    def call(self: object, db: object, *args: Any, **kwargs: Any) -> _Send:
        send = method(self, db, *args, **kwargs)
        if (work := _blocks.get(_key(db))) is not None:
            if work.sends and _has_ended(work.sends[-1]):
                del work.sends[-1]
            work.sends.append(send)
        return send

    return cast("F", call)


def requiring_await(db: object) -> AbstractContextManager[None]:
    """Return a context manager that raises `UsageError` on exit if a coroutine that was given `db`
    was never awaited. It checks nothing if `db` is None, as for a handler with `transaction=False`.
    """
    if db is None:
        return nullcontext()
    _watch_dropped_coroutines()
    return _AsyncWork(db)


@cache
def _watch_dropped_coroutines() -> None:
    """Install a hook that notices coroutines which are deleted without being awaited.

    The interpreter calls `warnings._warn_unawaited_coroutine` before any warning filter applies.
    Only that function gets the coroutine object; the warning itself has just a name.
    """
    warn = getattr(warnings, "_warn_unawaited_coroutine", None)

    def note_and_warn(coroutine: Any) -> None:
        with suppress(Exception):  # an argument's attributes may raise anything
            for value in coroutine.cr_frame.f_locals.values():
                if is_of_database(value) and (work := _block_of(value)) is not None:
                    work.dropped = coroutine.__qualname__
        if warn is not None:
            warn(coroutine)

    warnings._warn_unawaited_coroutine = note_and_warn  # type: ignore[attr-defined]  # noqa: SLF001


def is_of_database(value: object) -> bool:
    """Return whether `value` belongs to a database library, like a connection or a cursor."""
    return isinstance(value, (sqlite3.Connection, sqlite3.Cursor)) or bool(failures.library(value))


def _block_of(value: Any) -> _AsyncWork | None:
    """Return the open `requiring_await` block for a connection or for a cursor's connection, or
    None.
    """
    return _blocks.get(_key(value)) or _blocks.get(_key(getattr(value, "connection", None)))


def _key(db: object) -> int:
    """Return an id that is equal for a connection and for its proxy, whether the proxy is a
    monitoring agent's, asyncpg's or Django's.
    """
    db = private_attributes.driver_connection(db)
    return id(getattr(db, "ops", db))


def _has_ended(send: _Send) -> bool:
    return inspect.getcoroutinestate(send) == inspect.CORO_CLOSED
