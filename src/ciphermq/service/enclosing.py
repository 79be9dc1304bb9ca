"""Tracks the handler's open transaction, so that `Service.transaction` can join it.

If a function that the handler calls began a separate transaction, that transaction would commit
again at each delivery attempt.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from ciphermq._common.process.threads import thread_and_task
from ciphermq._common.telemetry import get_logger

_DJANGO: Final = (
    "a handler writes with Django's ORM outside its transaction, so that write stays if the "
    "handler fails, and is repeated at each attempt. If that is the service's database, give the "
    "service `database=django.db.connection`, and define the handler without `async`"
)

_log = get_logger("client")


class EnclosingTransaction:
    """The open transaction of a handler or an `on_start` function. Tasks that the function starts
    inherit it through a context variable.
    """

    def __init__(self, database: object, borrowed: Any, warned: set[str]) -> None:
        self.database = database
        self.borrowed = borrowed
        """The connection object to pass to the database's `savepoint`."""
        self.is_open = True
        self.on_send: Callable[[], None] | None = None
        """Reports a send to the handler's message. It is None in an `on_start` function."""
        self._warned = warned
        self._owner = thread_and_task()

    def __enter__(self) -> None:
        """Make this the transaction that `present` returns."""
        self._token = _present.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_open = False
        _present.reset(self._token)

    @property
    def began_here(self) -> bool:
        """Whether the current thread or task is the one that began the transaction. No other thread
        or task may use the transaction's connection.
        """
        return self._owner == thread_and_task()

    def warn_of_django(self) -> None:
        """Warn, once in each run of the service, that a handler writes with Django's ORM although
        the service doesn't use it. We can't refuse, because Django may have another database.
        """
        if _DJANGO not in self._warned:
            self._warned.add(_DJANGO)
            _log.warning(_DJANGO)


_present: ContextVar[EnclosingTransaction | None] = ContextVar("ciphermq_enclosing", default=None)


def present() -> EnclosingTransaction | None:
    """Return the open transaction of the handler that the current code runs in, or None.

    Code in a task that the handler has started gets the handler's transaction too.
    """
    found = _present.get()
    return found if found is not None and found.is_open else None
