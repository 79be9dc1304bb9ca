"""Gives a handler with `transaction=False` the same surroundings as a web view: Flask's application
context, and a fresh `scoped_session` that is removed afterwards.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Any

from ciphermq.service.orm.sources import AlchemySource


@contextmanager
def as_in_view(source: object) -> Iterator[None]:
    """Run a non-async handler in Flask's application context, if there is one, and with a fresh
    `scoped_session`. This does nothing unless `source` has a blocking `scoped_session`.
    """
    if not isinstance(source, AlchemySource) or source.scoped is None or source.is_async:
        yield
        return
    with _app_context(source), _fresh_session(source.scoped):
        yield


@asynccontextmanager
async def as_in_async_view(source: object) -> AsyncIterator[None]:
    """Run an async handler in Flask's application context, if there is one, and remove its async
    `scoped_session` afterwards.
    """
    if not isinstance(source, AlchemySource) or source.scoped is None:
        yield
        return
    with _app_context(source):
        try:
            yield
        finally:
            # Remove the session only if it is async. A blocking session may belong to the event
            # loop's whole thread, and so be in use by other tasks. Flask removes its own session
            # when the application context ends.
            if source.is_async:
                await _remove_async(source.scoped)


def _app_context(source: AlchemySource) -> AbstractContextManager[object]:
    return nullcontext() if source.app is None else source.app.app_context()


@contextmanager
def _fresh_session(scoped: Any) -> Iterator[None]:
    # Under `InlineBroker`, the handler runs in the test's thread, which may already have a session.
    # We set that session aside, and restore it afterwards.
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
