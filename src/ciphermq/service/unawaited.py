"""Keeps a transaction from committing without a `send_async` that nobody has awaited.

Python only warns of the missing `await`. The handler's effect would commit, its sender would get a
receipt, and the answer would never be sent.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, TypeVar, cast

from ciphermq.errors import UsageError

_Send = Coroutine[Any, Any, str]
F = TypeVar("F", bound=Callable[..., _Send])

_sends: dict[int, list[_Send]] = {}
"""By the connection's id. A context variable wouldn't do: a framework may enter and leave a block
in different contexts."""


def watched(method: F) -> F:
    """Note each call of a method that takes `db` first, in the `requiring_await` of that `db`."""

    @wraps(method)
    def call(self: object, db: object, *args: Any, **kwargs: Any) -> _Send:
        send = method(self, db, *args, **kwargs)
        if (sends := _sends.get(id(db))) is not None:
            if sends and _has_ended(sends[-1]):
                del sends[-1]
            sends.append(send)
        return send

    return cast("F", call)


@contextmanager
def requiring_await(db: object) -> Iterator[None]:
    """Raise `UsageError` at the block's end unless each `send_async` on `db` has ended."""
    sends = _sends[id(db)] = []
    try:
        yield
    finally:
        _sends.pop(id(db), None)
    if not all(map(_has_ended, sends)):
        raise UsageError(
            "`send_async` was not awaited, so the transaction is rolled back: write `await` "
            "before it, or call `send` in a plain function"
        )


def _has_ended(send: _Send) -> bool:
    return inspect.getcoroutinestate(send) == inspect.CORO_CLOSED
