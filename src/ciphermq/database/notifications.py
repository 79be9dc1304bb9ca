"""Lets a connection of our own wait for changes, by ``LISTEN`` or by repeating a query.

All of this runs in the connection's own event loop. Polling from there is much cheaper than polling
from the relay's event loop, because each query from that loop passes through two more threads.
Failures are not reported here: a wake-up is only a hint, and the code that acts on it will hit the
same failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import asyncpg

from ciphermq._common.background import surviving
from ciphermq.database.login import ASYNCPG_FAILURES
from ciphermq.database.operations import Rows
from ciphermq.errors import CipherMQError

Ask = Callable[[str], Awaitable[Rows]]


class ChannelListener:
    """Listens on a channel, and does so again on each new connection."""

    def __init__(
        self, channel: str, on_notify: Callable[[], None], on_loss: Callable[[], None]
    ) -> None:
        self.channel = channel
        self.is_listening = False
        self._on_loss = on_loss
        self._on_notify = on_notify
        self._connection: object = None

    async def attach(self, connection: Any, seconds: float) -> bool:
        """Listen on `connection`, unless this listener has already tried that. Return whether the
        connection is still usable.
        """
        if connection is not self._connection:
            self._connection = connection
            try:
                with suppress(asyncpg.PostgresError):  # a proxy may refuse LISTEN
                    async with asyncio.timeout(seconds):
                        await connection.add_listener(self.channel, lambda *_: self._on_notify())
                    connection.add_termination_listener(self._lost)
                    self.is_listening = True
            except ASYNCPG_FAILURES:
                return False
        return True

    def _lost(self, _connection: object) -> None:
        self.is_listening = False
        self._on_loss()


class Watch:
    """Repeats a query until it finds a row, fails or is stopped."""

    def __init__(self, ask: Ask, query: str, interval: float, on_end: Callable[[], None]) -> None:
        self.is_stopped = False
        """Any thread may set this flag to stop the watch. We don't cancel the watch's task instead,
        because cancelling a query would close the connection.
        """
        self._ask = ask
        self._query = query
        self._interval = interval
        self._on_end = on_end
        self._task: asyncio.Task[None] | None = None

    def pause(self) -> None:
        """Schedule the next query for after the interval."""
        asyncio.get_running_loop().call_later(self._interval, self._start)

    def _start(self) -> None:
        if not self.is_stopped:
            self._task = asyncio.create_task(self._look())

    async def _look(self) -> None:
        with surviving(self._look), suppress(CipherMQError):
            if not await self._ask(self._query):
                self.pause()
                return
        self._on_end()
