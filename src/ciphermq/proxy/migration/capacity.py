"""Fills a queue beyond its length limit, when its messages are moved to another broker.

A queue with a length limit can hold more than the limit, because unacknowledged messages don't
count towards the limit, and are requeued when their consumers disconnect. The move must get all of
those messages into the new queue. So it fills the new queue up to its limit. Then it makes room for
each further message by fetching one from the head, without acknowledging it. When all messages are
there, the move closes the connection that holds the fetched ones, and the broker requeues each in
its place. The move uses Basic.Get rather than a consumer, because an auto-delete queue is deleted
with its last consumer.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from typing import Final

import pamqp.commands as spec

from ciphermq.errors import CipherMQError
from ciphermq.proxy.migration import limits as migration_limits
from ciphermq.proxy.migration import methods
from ciphermq.proxy.migration.amqp_client import AmqpClient
from ciphermq.proxy.migration.message import MovedMessage
from ciphermq.proxy.migration.moved_queue import MovedQueue

_SETTLE: Final = 0.005
_MOST: Final = 65_535
_WINDOW: Final = 20


class QueueCapacity:
    """Tracks how much room is left under a target queue's length limit, and makes more room."""

    def __init__(self, link: AmqpClient, queue: MovedQueue, before: int) -> None:
        self._link = link
        self._queue = queue.name
        self._most = math.inf if queue.capacity is None else queue.capacity
        self._most_bytes = math.inf if queue.capacity_bytes is None else queue.capacity_bytes
        self._free = self._most - before
        # If the target queue already holds messages, their size is unknown, so assume that no bytes
        # are free. Each message that the move later fetches from the queue adds its size to the
        # free bytes.
        self._free_bytes = 0 if before and queue.capacity_bytes is not None else self._most_bytes
        self.window = migration_limits.MOVE_PREFETCH
        """How many messages may be published to the queue and not yet confirmed."""
        self._wanted = 0
        self._is_wanted = asyncio.Event()
        link.on_message = self._hold

    async def consume(self) -> None:
        """Make room in a quorum queue by consuming its messages without acknowledging them.

        A consumer is used instead of Basic.Get, because a quorum queue restores the order of
        requeued messages only if they all come from one consumer.
        """
        self._free = self._free_bytes = math.inf
        self.window = _WINDOW
        most = spec.Basic.Qos(prefetch_count=_MOST)
        await self._link.call(most, spec.Basic.QosOk)
        await self._link.call(methods.AmqpConsume(queue=self._queue), spec.Basic.ConsumeOk)

    def take(self, size: int) -> bool:
        """Reserve capacity for a message of `size` bytes; return whether there was enough.

        If there wasn't, this wakes the task that runs `make`, which frees some capacity.
        """
        if self._free < 1 or self._free_bytes < size:
            self._wanted = size
            self._is_wanted.set()
            return False
        self._free -= 1
        self._free_bytes -= size
        return True

    async def make(self, settled: Callable[[], bool], proceed: Callable[[], None]) -> None:
        """Make room in the queue whenever `take` needs it, by fetching a message without an ack.

        Call `proceed` after each fetch. `settled` returns whether all published messages have
        reached the queue.
        """
        get = methods.AmqpGet(queue=self._queue)
        with contextlib.suppress(CipherMQError):
            while True:
                await self._is_wanted.wait()
                self._is_wanted.clear()
                before = settled()
                answer: object = await self._link.call(get, spec.Basic.GetOk, spec.Basic.GetEmpty)
                if isinstance(answer, spec.Basic.GetEmpty):
                    # The target queue had no message to fetch. If all published messages had
                    # already reached it (`before`), the queue really is empty. In that case let the
                    # next message be published whatever its size, and leave it to the queue to
                    # refuse a message that is too large. If some messages were still on their way,
                    # wait for them and try again.
                    if before:
                        self._free, self._free_bytes = (
                            self._most,
                            max(self._most_bytes, self._wanted),
                        )
                    else:
                        await asyncio.sleep(_SETTLE)
                proceed()
        # Basic.Get has failed, for example because this queue doesn't allow it. So stop tracking
        # the capacity, and let the queue refuse the messages that don't fit.
        self._free = self._free_bytes = math.inf
        proceed()

    def _hold(self, message: MovedMessage) -> None:
        self._free += 1
        self._free_bytes += message.size


@contextlib.asynccontextmanager
async def free_capacity(
    link: AmqpClient,
    queue: MovedQueue,
    before: int,
    settled: Callable[[], bool],
    proceed: Callable[[], None],
) -> AsyncIterator[QueueCapacity]:
    """Let the target's queue be filled beyond its length limit while this context is active.

    The `QueueCapacity` that is yielded makes room by fetching messages over `link` without
    acknowledging them. When the context ends, `link` is closed, and the broker requeues those
    messages. `before` is the queue's initial number of messages.
    """
    capacity = QueueCapacity(link, queue, before)
    if queue.quorum_there:
        await capacity.consume()
    making = asyncio.create_task(capacity.make(settled, proceed))
    try:
        yield capacity
    finally:
        making.cancel()
        await asyncio.gather(making, return_exceptions=True)
        await link.close()
