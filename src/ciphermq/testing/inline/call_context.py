"""The context variables of a handler's call under an `InlineBroker`.

In production, a handler doesn't see the context variables of the code that has sent its message.
Under an `InlineBroker`, the handler runs in the test's thread or task, and so would see the test's
variables, such as Flask's request, Django's active language or the application's current user. So
each call gets a new context.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from importlib import import_module
from types import SimpleNamespace
from typing import Any, cast

from ciphermq._common import django_connections
from ciphermq._common.telemetry import sentry
from ciphermq.client.receiving.calls.handler_tasks import in_context
from ciphermq.testing.inline.database import InlineDatabase


class CallContext:
    """The fresh `contextvars.Context` in which one handler call runs.

    Create this object while the test's own context is current. The constructor looks up the
    service's database, which may depend on a context variable such as Flask's current application.
    """

    def __init__(self, database: InlineDatabase) -> None:
        self._context = Context()
        # Copy CipherMQ's own context variables, which record whether the caller is inside one of a
        # service's transactions. On SQLite, the handler then raises `UsageError` instead of waiting
        # for that transaction's lock.
        for variable, value in copy_context().items():
            if variable.name.startswith("ciphermq_"):
                self._context.run(variable.set, value)
        database.pin_in(self._context)
        self._context.run(sentry.begin_call)

    def run(self, function: Callable[[], None]) -> None:
        """Call a plain function in this context."""
        # While an event loop runs in a thread, as with Playwright, Django keeps that thread's
        # connections in a context variable. We copy them into the new context, because the handler
        # must use the connection that has the test's transaction.
        for connection in django_connections.of_this_thread():
            connections = import_module("django.db").connections
            self._context.run(connections.__setitem__, connection.alias, connection)
        self._context.run(function)

    async def run_async(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Await a coroutine function in this context, and in the caller's task."""
        await in_context(cast("Any", SimpleNamespace()), self._context, function())
