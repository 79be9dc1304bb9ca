"""Lets only one request at a time scan a queue, among all servers of a cluster.

A scan hides the batches that it holds. So two concurrent scans would each miss batches, and would
mix up their order. The lock between servers is an exclusive queue in RabbitMQ. That works while
PostgreSQL is down, and the lock ends with the connection that holds the scan's batches.

With Khepri, a lost node's exclusive queues remain until that node is back, and nobody can delete
them. Such a queue differs from a live lock in that it refuses messages. All servers then use the
lock with the next number instead. That lock can still be held when the node returns and frees the
former one, so a new holder waits for the holders of higher numbers.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from typing import Any, Final
from weakref import WeakValueDictionary

from aiormq import Channel
from aiormq.exceptions import ChannelLockedResource, ChannelPreconditionFailed
from pamqp.commands import Basic

from ciphermq.cluster.engine.nodes.connections import FAILURES, ClusterConnection, close_channel
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.errors import Refused, Unavailable

_PREFIX: Final = "ciphermq.scan."
_ARGUMENTS: Final[dict[str, Any]] = {"x-queue-type": "classic", "x-expires": 600_000}
"""A lock expires after ten minutes, in case its holder fails to delete it."""
_TIMEOUT: Final = 20.0
"""The most seconds that a request waits for other requests' scans of the same queue."""
_RETRY_DELAY: Final = 0.2
_TEST_TIMEOUT: Final = 1.0
"""Seconds to find out whether a higher lock is held. An alarm blocks that test, and an operator
must be able to purge a queue then.
"""


class ScanLocks:
    """The locks on the queues that this server scans."""

    def __init__(self, connection: ClusterConnection, publisher: ConfirmedPublisher) -> None:
        self._connection = connection
        self._publisher = publisher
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
            number, channel = await self._acquire(queue, deadline)
            try:
                await self._wait_for_higher(queue, number + 1, deadline)
                yield
            finally:
                if channel is not None:
                    with suppress(*FAILURES):
                        await channel.queue_delete(lock_name(queue, number))
                    await close_channel(channel)
        finally:
            local.release()

    async def _acquire(self, queue: str, deadline: float) -> tuple[int, Channel | None]:
        """Take the first of a queue's locks that is not on a lost node; return its number too."""
        number = 0
        # The test for a lost node can take seconds, and waits during an alarm. It runs in the
        # background, because the holder may release the lock meanwhile.
        is_lost: asyncio.Task[bool] | None = None
        try:
            while asyncio.get_running_loop().time() < deadline:
                name = lock_name(queue, number)
                try:
                    return number, await self._declare(name)
                except ChannelLockedResource:
                    if is_lost is not None and is_lost.done():
                        number += is_lost.result()
                        is_lost = None
                    elif is_lost is None:
                        is_lost = asyncio.create_task(self._is_on_lost_node(name))
                await asyncio.sleep(_RETRY_DELAY)
        finally:
            if is_lost is not None:
                is_lost.cancel()
        raise _busy(queue)

    async def _declare(self, name: str) -> Channel | None:
        """Take a lock, or raise `ChannelLockedResource`."""
        channel = await self._connection.channel()
        try:
            await channel.queue_declare(name, exclusive=True, arguments=dict(_ARGUMENTS))
        except ChannelLockedResource:
            raise
        except ChannelPreconditionFailed:
            # The virtual host has as many queues as its limit allows. An operator must still be
            # able to inspect and purge queues, so go on without the lock.
            return None
        except FAILURES as error:
            await close_channel(channel)
            raise Unavailable(f"RabbitMQ can't be asked: {error}") from error
        return channel

    async def _wait_for_higher(self, queue: str, number: int, deadline: float) -> None:
        """Wait until no live server holds the queue's lock `number`, or one that follows it."""
        with suppress(Refused, TimeoutError):  # the usual case: there is no such lock
            while asyncio.get_running_loop().time() < deadline:
                async with asyncio.timeout(_TEST_TIMEOUT):
                    is_alive = await self._is_alive(lock_name(queue, number))
                if is_alive:
                    await asyncio.sleep(_RETRY_DELAY)
                else:
                    number += 1
        if asyncio.get_running_loop().time() >= deadline:
            raise _busy(queue)

    async def _is_on_lost_node(self, name: str) -> bool:
        try:
            return not await self._is_alive(name)
        except Refused:
            return False

    async def _is_alive(self, name: str) -> bool:
        """Return whether a lock's queue accepts a message. Raise `Unroutable` if there is none."""
        properties = Basic.Properties(message_id=f"lock.{secrets.token_hex(8)}")
        return await self._publisher.offer(b"", properties, exchange="", key=name)


def lock_name(queue: str, number: int) -> str:
    """Return the name of one of a queue's locks."""
    name = _PREFIX + sha256(queue.encode()).hexdigest()[:32]
    return f"{name}.{number}" if number else name


def _busy(queue: str) -> Unavailable:
    return Unavailable(f"another request is still reading through queue {queue!r}; try again")
