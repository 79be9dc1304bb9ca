"""Reads a quorum queue from its head, and puts everything back in its order.

RabbitMQ shows a message only by delivering it, and a requeued message doesn't keep its place. A
scan relies on these rules, which hold from RabbitMQ 3.10 to 4.2:

- Requeued messages come before all messages that were never delivered, but *behind* the messages
  that were requeued earlier. So a scan ends by taking all of those too, and requeues them last.
- Closing a channel requeues the messages of one consumer in order. But several consumers come in
  any order, each ``basic.get`` counts as a consumer, and more than 32 nacks are shuffled.

A consumer's prefetch can't be raised. So a scan reads in *windows*, each with its own channel and
consumer, and closes them one after the other. RabbitMQ holds the unacked messages, so only the
current window is in this server's memory.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from aiormq import Channel
from aiormq.abc import DeliveredMessage

from ciphermq._common.limits import MIB
from ciphermq.cluster.engine.nodes.connections import FAILURES, ClusterConnection, close_channel
from ciphermq.cluster.engine.nodes.consumers import start_consumer
from ciphermq.errors import Unavailable

_FIRST_WINDOW: Final = 32
"""The most batches in a scan's first window, when nothing is known about their size."""
_MAX_WINDOW: Final = 256
_WINDOW_BYTES: Final = 32 * MIB
"""A window has at most `_MAX_WINDOW` batches, and roughly this many bytes."""
MAX_WINDOWS: Final = 1024
"""The most windows that a scan has open. RabbitMQ's default is 2,047 channels on a connection."""
_IDLE_TIMEOUT: Final = 0.25
"""Seconds without a delivery after which a scan asks RabbitMQ whether any batch is left."""
_TRANSIT_TIMEOUT: Final = 5.0
"""Seconds that a scan waits for batches that have left a queue without other consumers. Such
batches are on their way to the scan, unless they have just expired.
"""
_TIMEOUT: Final = 20.0
"""Seconds that a queue has to answer. This is long enough for it to elect a leader."""
_REQUEUE_TIMEOUT: Final = 2.0
"""The most seconds to wait until a queue's counts show that a window was requeued. Other consumers
can change the counts so that they never show it.
"""
_POLL_INTERVAL: Final = 0.005


@dataclass
class _Window:
    channel: Channel
    consumer: str = ""
    unacked: int = 0


class QueueScan:
    """One pass over the head of a queue. Its methods pass on aiormq's errors."""

    def __init__(
        self, connection: ClusterConnection, control: Channel, name: str, waiting: int
    ) -> None:
        """Prepare to read the queue `name`, in which `waiting` batches are ready.

        The scan reads no more than that, so it ends even if further batches keep arriving. It asks
        for the queue's counts on the channel `control`.
        """
        self._connection = connection
        self._control = control
        self._name = name
        self._windows: list[_Window] = []
        self._largest = 1
        self._has_all_requeued = False
        self.waiting = waiting
        self.taken = 0
        """How many messages the scan has read."""
        self.ended = not waiting
        """Whether the scan has reached the queue's end."""

    @property
    def windows(self) -> int:
        """How many windows hold unacked messages."""
        return len(self._windows)

    async def take(self, most: int) -> list[DeliveredMessage]:
        """Return the next messages, up to `most`, or an empty list at the queue's end."""
        if self.ended:
            return []
        fitting = min(_MAX_WINDOW, max(self.taken, _FIRST_WINDOW), _WINDOW_BYTES // self._largest)
        size = max(1, min(most, fitting, self.waiting - self.taken))
        arrived: asyncio.Queue[DeliveredMessage] = asyncio.Queue()
        window = _Window(await self._connection.channel())
        self._windows.append(window)
        await window.channel.basic_qos(prefetch_count=size)
        window.consumer = await start_consumer(window.channel, self._name, arrived.put)
        found: list[DeliveredMessage] = []
        while len(found) < size and (message := await self._next(arrived)) is not None:
            found.append(message)
            window.unacked += 1
            self._largest = max(self._largest, len(message.body))
            self._has_all_requeued = not message.redelivered
        self.taken += len(found)
        self.ended = len(found) < size or self.taken >= self.waiting
        return found

    async def _next(self, arrived: asyncio.Queue[DeliveredMessage]) -> DeliveredMessage | None:
        """Return the next delivery, or None if the rest was consumed elsewhere or has expired."""
        idle = 0.0
        while arrived.empty():
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_TIMEOUT):
                    return await arrived.get()
            idle += _IDLE_TIMEOUT
            ready, consumers = await self._counts()
            # The scan is a consumer itself. So a count of no consumers comes from a slow leader.
            is_empty = consumers > 0 and not ready and arrived.empty()
            if is_empty and (consumers > self.windows or idle > _TRANSIT_TIMEOUT):
                return None
            if idle > _TIMEOUT:
                raise Unavailable(f"RabbitMQ doesn't deliver the messages of queue {self._name!r}")
        return arrived.get_nowait()

    async def _counts(self) -> tuple[int, int]:
        found = await self._control.queue_declare(self._name, passive=True)
        return found.message_count or 0, found.consumer_count or 0

    async def remove(self, messages: list[DeliveredMessage]) -> None:
        """Remove up to 32 messages of the latest window from the queue.

        RabbitMQ would buffer any further acks, and drop them when the channel is closed.
        """
        if not messages:
            return
        window = self._windows[-1]
        # Each ack frees prefetch, so RabbitMQ would deliver further messages to this window.
        await window.channel.basic_cancel(window.consumer)
        for message in messages:
            await window.channel.basic_ack(message.delivery_tag or 0, wait=False)
        window.unacked -= len(messages)
        if not window.unacked:
            await self._close(self._windows.pop())

    async def take_requeued(self, expected: int = 0) -> None:
        """Take the rest of the messages that were requeued before this scan.

        Only a message that was never delivered shows where they end. The next scan has to take that
        message too, with all others of its window. To keep the scans from growing quickly, the
        windows start small again after `expected` messages, the length of the previous scan.
        """
        while not (self.ended or self._has_all_requeued) and self.windows < MAX_WINDOWS:
            beyond = self.taken - expected
            await self.take(beyond if beyond > 0 else 1 - beyond)

    async def close(self) -> None:
        """Requeue all messages that were not removed, in their order."""
        while self._windows:
            await self._close(self._windows.pop(0))

    async def _close(self, window: _Window) -> None:
        """Close a window's channel, and wait until RabbitMQ has requeued its messages."""
        loop = asyncio.get_running_loop()
        try:
            _, consumers_before = await self._counts()
            await close_channel(window.channel)
            deadline = loop.time() + _REQUEUE_TIMEOUT
            while window.unacked and loop.time() < deadline:
                ready, consumers = await self._counts()
                # A slow leader reports two zeros, which prove nothing.
                is_answer = bool(ready or consumers)
                if is_answer and consumers < max(consumers_before, self.windows + 1):
                    return
                await asyncio.sleep(_POLL_INTERVAL)
        except FAILURES:  # the connection or the queue is gone, so there is nothing to wait for
            await close_channel(window.channel)
