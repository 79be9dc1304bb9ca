"""Distinguishes the application's transactions from the one in which a Django test runs.

A `TestCase` wraps each test in `atomic` blocks that it rolls back. Production has no such blocks,
so we must ignore them in two ways. They don't count as the transaction that a send requires. And a
send can count as committed although the test's blocks are still open.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from types import FrameType
from typing import Any, Final
from weakref import WeakSet

from ciphermq._common import django_connections

_ENTRY_MODULES: Final = (
    "ciphermq.testing.inline.call_context",
    "django.core.handlers.base",
    "django.core.management.base",
)
"""The modules that call handlers, middleware, views and management commands.

If one of them is on the stack, the test has reached the running code in the same way as production
would.
"""

_ENTRY_FUNCTIONS: Final = {
    ("django.test.client", "__call__"),  # sends the signals around a request
    ("django.test.client", "closing_iterator_wrapper"),  # reads a streaming response
    ("django.test.client", "aclosing_iterator_wrapper"),
    ("django.test.testcases", "captureOnCommitCallbacks"),
}

_adopted_blocks: Final[WeakSet[Any]] = WeakSet()


def adopt_open_blocks() -> None:
    """Treat this thread's open `atomic` blocks as the test's own, not as the application's."""
    for connection in django_connections.of_this_thread():
        _adopted_blocks.update(getattr(connection, "atomic_blocks", ()))


def _belongs_to_test(block: Any) -> bool:
    return getattr(block, "_from_testcase", False) or block in _adopted_blocks


def watch_own_block(db: Any) -> Callable[[], bool]:
    """Return a function that tells whether the application's outermost `atomic` block, as opposed
    to the test's, is still open.
    """
    blocks = db.atomic_blocks
    outermost = next((each for each in blocks if not _belongs_to_test(each)), None)
    return lambda: outermost in blocks


def would_autocommit(db: Any) -> bool:
    """Return whether the calling code would be in autocommit mode in production, because the only
    open transaction is the test's.

    We return True only inside a request, a handler, a commit hook or a management command. If the
    test calls any other code directly, we can't tell: in production, its caller may have opened a
    transaction.
    """
    if not (db.atomic_blocks and _belongs_to_test(db.atomic_blocks[-1])):
        return False
    return any(_is_entry(frame) or _is_view_without_transaction(frame, db) for frame in _callers())


def _is_entry(frame: FrameType) -> bool:
    module = frame.f_globals.get("__name__")
    return module in _ENTRY_MODULES or (module, frame.f_code.co_name) in _ENTRY_FUNCTIONS


def _is_view_without_transaction(frame: FrameType, db: Any) -> bool:
    """Return whether `frame` runs a view that gets no transaction from `ATOMIC_REQUESTS`.

    This finds a view that a test calls directly, with a request from a `RequestFactory`.
    """
    if db.settings_dict["ATOMIC_REQUESTS"]:
        return False
    code = frame.f_code
    first: Any = frame.f_locals.get(code.co_varnames[0]) if code.co_argcount else None
    kind = type(first)  # `isinstance` would evaluate a lazy object
    if issubclass(kind, import_module("django.views").View):
        return code.co_name in ("dispatch", *kind.http_method_names)
    if not issubclass(kind, import_module("django.http").HttpRequest):
        return False
    if not getattr(import_module("django.conf").settings, "ROOT_URLCONF", None):
        return False
    views = _views(import_module("django.urls").get_resolver().url_patterns)
    return any(getattr(inspect.unwrap(view), "__code__", None) is code for view in views)


def _views(patterns: Iterable[Any]) -> Iterator[Any]:
    for pattern in patterns:
        if hasattr(pattern, "url_patterns"):
            yield from _views(pattern.url_patterns)
        else:
            yield pattern.callback


def _callers() -> Iterator[FrameType]:
    """Yield the frames that have led to this call, up to the test runner."""
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: SLF001 - it is documented
        module = frame.f_globals.get("__name__")
        # Stop at the test runner. Above it may be `manage.py test`, which would make every test
        # look like code inside a management command.
        if module in ("unittest.suite", "_pytest.runner"):
            return
        yield frame
        # Under `AsyncClient`, `sync_to_async` calls the view, so the view's callers are not on
        # this stack. They are suspended in the tasks of the event loop that awaits the view.
        if (module, frame.f_code.co_name) == ("asgiref.sync", "thread_handler"):
            for task in asyncio.all_tasks(frame.f_locals["loop"]):
                yield from _suspended_frames(task.get_coro())


def _suspended_frames(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await
