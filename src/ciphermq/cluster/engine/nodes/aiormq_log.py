"""Keeps aiormq from logging about the engine's own connections.

aiormq logs each lost connection as an error with a traceback, and the engine reports the same loss
in one sentence. But aiormq's loggers belong to the whole process, in which an application may have
connections of its own, and most records don't name their connection. So the tasks of our
connections run in a marked `contextvars` context, and a filter drops only what is logged there.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from aiormq import Connection
from aiormq.abc import AbstractChannel, CoroutineType, TaskType

_LOGGERS: Final = ("aiormq.connection", "aiormq.channel")
"""The loggers that need the filter. A filter on their parent would not see their records."""

_is_ours: ContextVar[bool] = ContextVar("ciphermq's aiormq connection", default=False)


class QuietConnection(Connection):
    """An aiormq connection that logs nothing, and whose channels log nothing."""

    def __init__(self, url: str, **options: Any) -> None:
        for name in _LOGGERS:
            logging.getLogger(name).addFilter(_is_foreign)  # adding it again has no effect
        super().__init__(url, **options)

    def create_task(self, coro: CoroutineType) -> TaskType:
        """Start a task in the marked context. aiormq connects, reads and writes in such tasks."""
        return _start_marked(super().create_task, coro)

    async def channel(self, *args: Any, **options: Any) -> AbstractChannel:
        """Open a channel whose reader and whose later calls run in the marked context."""
        with _marked():
            channel = await super().channel(*args, **options)
        # aiormq has no way to choose a channel's class, so we replace the method on the instance.
        vars(channel)["create_task"] = partial(_start_marked, channel.create_task)
        return channel

    async def close(self, *args: Any, **options: Any) -> None:
        """Close the connection in the marked context."""
        with _marked():
            await super().close(*args, **options)


def _is_foreign(_record: logging.LogRecord) -> bool:
    return not _is_ours.get()


def _start_marked(start: Callable[[CoroutineType], TaskType], coro: CoroutineType) -> TaskType:
    with _marked():  # a new task copies the current context
        return start(coro)


@contextmanager
def _marked() -> Iterator[None]:
    former = _is_ours.get()
    _is_ours.set(True)
    try:
        yield
    finally:
        # The garbage collector may close an abandoned coroutine in another context, in which
        # `ContextVar.reset` would raise an error.
        _is_ours.set(former)
