"""What an engine does in the background."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from ciphermq.cluster.engine.connections import end_tasks
from ciphermq.cluster.engine.topology import until_done

T = TypeVar("T")


class EngineTasks:
    """Tasks that the engine's end waits for, and others that it cancels."""

    def __init__(self) -> None:
        self._awaited: set[asyncio.Task[Any]] = set()
        self._cancelled: set[asyncio.Task[Any]] = set()
        self.running = False
        """Whether the engine runs, and what fails is tried again."""

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start something that the engine's end cancels."""
        task = asyncio.get_running_loop().create_task(work)
        self._cancelled.add(task)
        task.add_done_callback(self._cancelled.discard)
        return task

    def track(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start something that the engine's end waits for."""
        task = asyncio.get_running_loop().create_task(work)
        self._awaited.add(task)
        task.add_done_callback(self._awaited.discard)
        return task

    def until_done(self, work: Callable[[], Awaitable[Any]]) -> Coroutine[Any, Any, Any]:
        """Repeat `work` until RabbitMQ and the catalog let it succeed, or the engine stops."""
        return until_done(work, lambda: self.running)

    async def finish(self) -> None:
        """Wait for the tasks that `track` has started."""
        await asyncio.gather(*self._awaited, return_exceptions=True)

    async def cancel(self) -> None:
        """End the tasks that `start` has started."""
        await end_tasks(*self._cancelled)
