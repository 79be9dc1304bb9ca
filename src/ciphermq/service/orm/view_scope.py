"""Gives a call with `transaction=False` what a web framework gives a view: Flask's application
context, and a global session of its own that is removed afterwards.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Any

from ciphermq.service.orm.sources import AlchemySource


@contextmanager
def as_in_view(source: object) -> Iterator[None]:
    """Wrap a plain function's call. This does nothing unless `source` has a `scoped_session`."""
    if not isinstance(source, AlchemySource) or source.scoped is None or source.is_async:
        yield
        return
    with _app_context(source), _fresh_session(source.scoped):
        yield


@asynccontextmanager
async def as_in_async_view(source: object) -> AsyncIterator[None]:
    """Wrap a coroutine function's call."""
    if not isinstance(source, AlchemySource) or source.scoped is None:
        yield
        return
    with _app_context(source):
        try:
            yield
        finally:
            # A blocking session is left alone, because it may belong to the event loop's thread,
            # which other tasks share. Flask removes its own session with the application context.
            if source.is_async:
                await _remove_async(source.scoped)


def _app_context(source: AlchemySource) -> AbstractContextManager[object]:
    return nullcontext() if source.app is None else source.app.app_context()


@contextmanager
def _fresh_session(scoped: Any) -> Iterator[None]:
    # Under `InlineBroker`, the call runs in the test's thread, which may have a session already.
    former = scoped() if scoped.registry.has() else None
    scoped.registry.clear()
    try:
        yield
    finally:
        try:
            scoped.remove()
        finally:
            scoped.registry.clear()  # `remove` keeps a session that it has failed to close
            if former is not None:
                scoped.registry.set(former)


async def _remove_async(scoped: Any) -> None:
    try:
        await scoped.remove()
    finally:
        scoped.registry.clear()  # `remove` keeps a session that it has failed to close
