"""The handler's transaction around the running code, which `Service.transaction` joins.

A helper that began a transaction of its own would commit at each attempt of the message.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import thread_and_task

_OUTSIDE: Final = (
    "a handler writes outside its transaction, so that write stays if the handler fails, and is "
    "repeated at each attempt"
)

_log = get_logger("client")


class EnclosingTransaction:
    """A handler's or an `on_start` function's transaction. Tasks that it starts see it too."""

    def __init__(self, database: object, borrowed: Any, warned: set[str]) -> None:
        self.database = database
        self.borrowed = borrowed
        """What the database needs for a savepoint."""
        self.is_open = True
        self._warned = warned
        self._owner = thread_and_task()

    def __enter__(self) -> None:
        """Become the `present` one."""
        self._token = _present.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_open = False
        _present.reset(self._token)

    @property
    def is_callers(self) -> bool:
        """Whether it belongs to this thread or task. Others can't share its connection."""
        return self._owner == thread_and_task()

    def warn_of_outside_write(self, remedy: str) -> None:
        """Log the remedy, once for each run of the service."""
        if remedy not in self._warned:
            self._warned.add(remedy)
            _log.warning(_OUTSIDE, remedy=remedy)


_present: ContextVar[EnclosingTransaction | None] = ContextVar("ciphermq_enclosing", default=None)


def present() -> EnclosingTransaction | None:
    """The open transaction of the handler that has called or started this code."""
    found = _present.get()
    return found if found is not None and found.is_open else None
