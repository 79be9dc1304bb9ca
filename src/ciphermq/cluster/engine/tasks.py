"""Runs the engine's background tasks, and ends them when the engine stops."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from ciphermq._common.shielding import shield
from ciphermq._common.task_set import TaskSet
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.cluster.engine.nodes.connections import end_tasks
from ciphermq.errors import Refused, Unavailable

_RETRY_DELAY: Final = 1.0

_log = get_logger("engine")


def _log_abandoned(task: asyncio.Task[Any]) -> None:
    """Log the failure of work that nobody awaits any more. A refusal needs no traceback."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.warning(
            "a request has failed after its client was answered or had gone",
            reason=str(error),
            exc_info=False if isinstance(error, Refused) else error,
        )


class EngineTasks:
    """The engine's background tasks: at shutdown it awaits some, and cancels the others."""

    def __init__(self) -> None:
        self._awaited = TaskSet()
        self._cancelled = TaskSet()
        self._outage = OutageLog(_log, "RabbitMQ and PostgreSQL answer again")
        self.running = False
        """Whether the engine is running. Failed work is retried only while it is."""

    def require_running(self) -> None:
        """Raise `Unavailable` unless the engine runs."""
        if not self.running:
            raise Unavailable("the broker is stopping")

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that is cancelled when the engine stops."""
        return self._cancelled.start(work)

    def track[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that the engine waits for when it stops."""
        return self._awaited.start(work)

    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work`, which goes on even if the caller is cancelled."""
        task = self.track(work)
        try:
            return await shield(task)
        except asyncio.CancelledError:
            task.add_done_callback(_log_abandoned)
            raise

    async def until_done[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Retry `work` for as long as it raises `Unavailable` and the engine is running."""
        while True:
            try:
                result = await work()
            except Unavailable as error:
                if not self.running:
                    raise
                self._outage.warning(
                    "RabbitMQ or PostgreSQL is unavailable: retrying", reason=str(error)
                )
                await asyncio.sleep(_RETRY_DELAY)
            else:
                self._outage.end()
                return result

    async def finish(self) -> None:
        """Wait for the tasks that `track` has started."""
        await asyncio.gather(*self._awaited, return_exceptions=True)

    async def cancel(self) -> None:
        """End the tasks that `start` has started."""
        await end_tasks(*self._cancelled)
