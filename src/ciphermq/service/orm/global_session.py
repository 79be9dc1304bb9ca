"""Makes a `scoped_session`, such as Flask's `db.session`, resolve to the handler's session.

Storing the handler's session in the `scoped_session`'s current scope would not be enough. Code that
pushes its own Flask application context, or calls the `scoped_session`'s `remove`, would get a new
session. That session would commit outside the handler's transaction, so its writes would be
repeated at each delivery attempt.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from ciphermq._common.process.threads import thread_and_task

_installing = threading.Lock()


class GlobalSession:
    """Redirects a `scoped_session` to the handler's session during one call."""

    def __init__(self, scoped: Any, app: Any) -> None:
        with _installing:
            if not isinstance(scoped.registry, _Registry):
                scoped.registry = _Registry(scoped.registry)
        self._scoped = scoped
        self._app = app
        self._context = nullcontext() if app is None else app.app_context()

    def for_next_call(self) -> GlobalSession:
        """Return a `GlobalSession` for the next call, with a fresh application context."""
        return GlobalSession(self._scoped, self._app)

    @contextmanager
    def serving(self, session: object) -> Iterator[None]:
        """Make the `scoped_session` resolve to `session` during the block. With Flask, the block
        also runs in an application context.
        """
        variable = self._scoped.registry.served
        former = variable.get()
        served = {thread_and_task(): session}
        variable.set(served)
        try:
            with self._context:
                yield
        finally:
            # Tasks that the handler has started have copies of the context, which still refer to
            # this dict. Emptying it keeps the session out of those copies.
            served.clear()
            variable.set(former)


class _Registry:
    """Replaces a `scoped_session`'s registry. Inside a handler it returns the handler's session,
    and elsewhere it delegates to the original registry.
    """

    def __init__(self, original: Any) -> None:
        self.served: ContextVar[dict[object, object] | None] = ContextVar(
            "ciphermq_session", default=None
        )
        """The handler's session, keyed by the handler's thread and task. Other threads and tasks
        can inherit this variable, but must not share the session's connection.
        """
        self._original = original

    def _session(self) -> object:
        served = self.served.get()
        return served.get(thread_and_task()) if served else None

    def __call__(self) -> object:
        session = self._session()
        return self._original() if session is None else session

    def has(self) -> bool:
        return self._session() is not None or bool(self._original.has())

    def clear(self) -> None:
        if self._session() is None:
            self._original.clear()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)
