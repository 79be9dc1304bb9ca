"""Keeps queues from expiring during a move, if they have `x-expires` or an `expires` policy.

Moving a virtual host disconnects all its clients, so the broker would delete such a queue with its
messages. A passive declare restarts a classic queue's expiry timer. So the move declares the queue
again and again, at both brokers, until the clients are back. A consumer would keep the queue alive
too, but has two drawbacks: it can't be added while a client has an exclusive consumer, and ending
it could delete an auto-delete queue. For a quorum queue, only a consumer restarts the timer, so
`KeepAliveConsumers` adds one that gets no messages. RabbitMQ from 4.0 on supports such a consumer
only in AMQP 1.0.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from ciphermq._common.background import restarting
from ciphermq.errors import CipherMQError, MoveError
from ciphermq.proxy.migration.amqp_client import AmqpClient
from ciphermq.proxy.migration.broker import MoveEnd

_RENEWALS_PER_EXPIRY: Final = 5
"""How many times a queue is declared within its `x-expires` time, to keep it alive."""
_MAX_INTERVAL: Final = 60.0
_MIN_INTERVAL: Final = 0.05
_NOT_FOUND: Final = 404


@dataclass
class _Renewed:
    every: float
    due: float = 0.0


class QueueRenewal:
    """Keeps a broker's `x-expires` queues alive by declaring them, from `watch` until `close`."""

    def __init__(self, broker: MoveEnd, vhost: str) -> None:
        self._broker = broker
        self._vhost = vhost
        self._queues: dict[str, _Renewed] = {}
        self._link: AmqpClient | None = None
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self.gone: set[str] = set()
        """The queues that no longer exist: they were deleted, or expired despite being declared."""

    async def watch(self, queues: Mapping[str, float]) -> None:
        """Keep these queues alive from now on, by declaring them regularly.

        `queues` maps names to expiry times in seconds. Raises `MoveError` or `TransportError`.
        """
        new = {name: seconds for name, seconds in queues.items() if name not in self._queues}
        if not new:
            return
        for name, seconds in new.items():
            self._queues[name] = _Renewed(
                min(max(seconds / _RENEWALS_PER_EXPIRY, _MIN_INTERVAL), _MAX_INTERVAL)
            )
            self.gone.discard(name)
        await self._renew()
        if self._task is None:
            self._task = asyncio.create_task(restarting(self._renew_periodically))

    async def close(self) -> None:
        """Renew all queues one last time, so that each has its full expiry time, and stop."""
        if self._task is not None:
            # Take the lock, so that the task is not cancelled in the middle of a request.
            async with self._lock:
                self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        with contextlib.suppress(CipherMQError):
            for each in self._queues.values():
                each.due = 0.0
            await self._renew()
        self._queues.clear()
        if self._link is not None:
            await self._link.close()
        self._task = self._link = None

    async def _renew_periodically(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due = min(
                (each.due for each in self._queues.values()), default=loop.time() + _MAX_INTERVAL
            )
            await asyncio.sleep(max(due - loop.time(), _MIN_INTERVAL / 2))
            # Ignore errors and keep trying. If the broker doesn't answer, other code ends the move,
            # and a broker that is down can't expire its queues.
            with contextlib.suppress(CipherMQError):
                await self._renew()

    async def _renew(self) -> None:
        """Declare all queues that are due."""
        loop = asyncio.get_running_loop()
        async with self._lock:
            for name, each in list(self._queues.items()):
                if each.due > loop.time():
                    continue
                if self._link is None or self._link.failure is not None:
                    self._link = await self._broker.link(self._vhost)
                began = loop.time()
                try:
                    await self._link.messages(name)
                except MoveError:
                    if self._link.reply != _NOT_FOUND:
                        raise
                    del self._queues[name]
                    self.gone.add(name)
                except asyncio.CancelledError:
                    # Drop the connection, because the answer to the cancelled request would be
                    # mistaken for the answer to the next one.
                    self._link.abort()
                    raise
                each.due = began + each.every


async def unused(broker: MoveEnd, vhost: str, queues: Mapping[str, int]) -> set[str]:
    """Return the queues that have no consumer except the move's own. `queues` maps names to the
    number of the move's consumers."""
    found = set()
    link = await broker.link(vhost)
    try:
        for queue, ours in queues.items():
            try:
                _, consumers = await link.messages(queue)
            except MoveError:
                if link.reply != _NOT_FOUND:
                    raise
                link = await broker.link(vhost)
            else:
                found |= {queue} if consumers <= ours else set()
    finally:
        await link.close()
    return found
