"""A cache of values that are fetched by name, with at most one running fetch for each name."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from ciphermq._common.shielding import shield


class FetchCache[T]:
    """A cache of data about other clients, by client id. Concurrent callers share one fetch."""

    def __init__(
        self,
        fetch: Callable[[str], Coroutine[Any, Any, T]],
        lifetime: float,
        max_entries: float = math.inf,
    ) -> None:
        """Create a cache whose entries expire after `lifetime` seconds."""
        self._fetch = fetch
        self._lifetime = lifetime
        self._max_entries = max_entries
        self._entries: dict[str, tuple[T, float]] = {}
        """The entries, each with its expiry time by the loop's clock."""
        self._tasks: dict[str, asyncio.Task[T]] = {}

    def get(self, client: str) -> T | None:
        """Return the entry for `client`, if it isn't too old."""
        value, until = self._entries.get(client, (None, 0.0))
        return value if until >= asyncio.get_running_loop().time() else None

    async def fetch(self, client: str) -> T:
        """Fetch the entry again. Raises what the fetch raises."""
        task = self._tasks.get(client)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._fetch(client))
            self._tasks[client] = task
            task.add_done_callback(partial(self._fetched, client))
        return await shield(task)

    def discard(self, client: str) -> None:
        """Remove the entry for `client`, and don't cache the result of a running fetch for it."""
        self._entries.pop(client, None)
        self._tasks.pop(client, None)

    def clear(self) -> None:
        """Remove all entries, and don't cache the results of fetches that are running."""
        self._entries.clear()
        self._tasks.clear()

    def _fetched(self, client: str, task: asyncio.Task[T]) -> None:
        # Always retrieve the exception, or asyncio logs it if no caller is waiting any more.
        failed = task.cancelled() or task.exception() is not None
        if self._tasks.get(client) is not task:
            return
        del self._tasks[client]
        if failed:
            return
        self.discard(client)
        while len(self._entries) >= self._max_entries:
            self.discard(next(iter(self._entries)))
        until = asyncio.get_running_loop().time() + self._lifetime
        self._entries[client] = task.result(), until
