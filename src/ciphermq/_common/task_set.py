"""Holds background tasks until they end."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class TaskSet(set[asyncio.Task[Any]]):
    """The unfinished tasks of one owner, who can count, await or cancel them.

    An event loop holds only weak references to its tasks, so this set also keeps them alive.
    """

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` as a task of the running loop. The task leaves this set when it ends."""
        task = asyncio.get_running_loop().create_task(work)
        self.add(task)
        task.add_done_callback(self.discard)
        return task
