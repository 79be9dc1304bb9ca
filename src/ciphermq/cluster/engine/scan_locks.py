"""Lets only one request at a time scan a queue, among all servers of a cluster.

A scan hides the batches that it holds. So two concurrent scans would each miss batches, and would
mix up their order. The lock between servers is an exclusive queue in RabbitMQ. That works while
PostgreSQL is down, and the lock ends with the connection that holds the scan's batches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from typing import Any, Final
from weakref import WeakValueDictionary

from aiormq import Channel
from aiormq.exceptions import ChannelLockedResource, ChannelPreconditionFailed

from ciphermq.cluster.engine.connections import FAILURES, ClusterConnection, close_channel
from ciphermq.errors import Unavailable

_PREFIX: Final = "ciphermq.scan."
_ARGUMENTS: Final[dict[str, Any]] = {"x-queue-type": "classic", "x-expires": 600_000}
"""A lock expires after ten minutes, in case its holder fails to delete it."""
_TIMEOUT: Final = 20.0
"""The most seconds that a request waits for other requests' scans of the same queue."""
_RETRY_DELAY: Final = 0.2


class ScanLocks:
    """The locks on the queues that this server scans."""

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._local: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def holding(self, queue: str) -> AsyncIterator[None]:
        """Hold a queue's lock during the block, or raise `Unavailable`."""
        deadline = asyncio.get_running_loop().time() + _TIMEOUT
        local = self._local.setdefault(queue, asyncio.Lock())
        try:
            async with asyncio.timeout_at(deadline):
                await local.acquire()
        except TimeoutError:
            raise _busy(queue) from None
        try:
            name = _PREFIX + sha256(queue.encode()).hexdigest()[:32]
            channel = await self._acquire(name, queue, deadline)
            try:
                yield
            finally:
                if channel is not None:
                    with suppress(*FAILURES):
                        await channel.queue_delete(name)
                    await close_channel(channel)
        finally:
            local.release()

    async def _acquire(self, name: str, queue: str, deadline: float) -> Channel | None:
        while asyncio.get_running_loop().time() < deadline:
            channel = await self._connection.channel()
            try:
                await channel.queue_declare(name, exclusive=True, arguments=dict(_ARGUMENTS))
            except ChannelLockedResource:
                await asyncio.sleep(_RETRY_DELAY)
            except ChannelPreconditionFailed:
                # The virtual host has as many queues as its limit allows. An operator must still be
                # able to inspect and purge queues, so go on without the lock.
                return None
            except FAILURES as error:
                await close_channel(channel)
                raise Unavailable(f"RabbitMQ can't be asked: {error}") from error
            else:
                return channel
        raise _busy(queue)


def _busy(queue: str) -> Unavailable:
    return Unavailable(f"another request is still reading through queue {queue!r}; try again")
