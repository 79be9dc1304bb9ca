"""Reads one queue of RabbitMQ to its end.

RabbitMQ reports a queue as empty while it elects the queue's leader, so its counts can't show the
end. Instead we publish a marker message to the queue. Once the marker arrives, the whole queue has
been read.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from typing import Final

from aiormq import Channel
from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic

from ciphermq.cluster.engine.nodes.connections import end_tasks
from ciphermq.cluster.engine.nodes.consumers import start_consumer
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.errors import QueueFull, Unavailable

_PREFETCH: Final = 256
_RETRY_DELAY: Final = 0.1
_IDLE_TIMEOUT: Final = 5.0
"""Seconds without a message after which we assume that another server has consumed the marker, the
message that we published to find the queue's end.
"""

_MARKER_HEADER: Final = "ciphermq-mark"
"""The header that identifies a marker: a message that we publish to find a queue's end."""


class QueueReading:
    """Reads all messages of a queue in order, until a marker message shows the queue's end."""

    def __init__(self, queue: str, channel: Channel, publisher: ConfirmedPublisher) -> None:
        self._queue = queue
        self._channel = channel
        self._publisher = publisher
        self._marker_id = secrets.token_hex(16)
        self._arrived: deque[DeliveredMessage] = deque()
        self._more = asyncio.Event()
        self._marker_task: asyncio.Task[None] | None = None
        self._ended = False
        self.old_marks = 0
        """How many stale end markers this reading has found. An earlier reading of the queue leaves
        its marker message behind if it is interrupted.
        """

    async def begin(self) -> None:
        """Start consuming the queue, and start publishing the message that marks its end."""
        await self._channel.basic_qos(prefetch_count=_PREFETCH)
        await start_consumer(self._channel, self._queue, self._deliver)
        self._marker_task = asyncio.get_running_loop().create_task(self._publish_marker())
        self._marker_task.add_done_callback(lambda _: self._more.set())
        self._channel.closing.add_done_callback(lambda _: self._more.set())

    async def _publish_marker(self) -> None:
        properties = Basic.Properties(
            message_id=f"mark.{self._marker_id}", headers={_MARKER_HEADER: self._marker_id}
        )
        while True:
            try:
                await self._publisher.publish(b"", properties, exchange="", key=self._queue)
            # retry until our reading has made space for the marker
            except QueueFull:
                await asyncio.sleep(_RETRY_DELAY)
            else:
                return

    async def _deliver(self, message: DeliveredMessage) -> None:
        self._arrived.append(message)
        self._more.set()

    async def next(self) -> tuple[list[DeliveredMessage], int]:
        """Return the next messages, and the tag that acknowledges all of them.

        At the end of the queue, the list is empty.

        The caller must acknowledge the messages before the next call.
        """
        found: list[DeliveredMessage] = []
        tag = 0
        while not found and not self._ended:
            self._check()
            while self._arrived and not self._ended:
                message = self._arrived.popleft()
                tag = message.delivery_tag or 0
                mark = (message.header.properties.headers or {}).get(_MARKER_HEADER)
                if mark is None:
                    found.append(message)
                elif mark != self._marker_id:
                    self.old_marks += 1
                self._ended = mark == self._marker_id
            if not found and not self._ended:
                self._more.clear()
                await self._wait()
        if not found and tag:
            await self.ack(tag)
        return found, tag

    async def _wait(self) -> None:
        """Wait for the next message.

        Raises `Unavailable` if the end marker was published but doesn't arrive.
        """
        try:
            async with asyncio.timeout(_IDLE_TIMEOUT):
                await self._more.wait()
        except TimeoutError:
            if self._marker_task is None or self._marker_task.done():
                raise Unavailable(
                    f"queue {self._queue!r} can't be read to its end: does another server use it?"
                ) from None

    def _check(self) -> None:
        """Raise an error if the end marker can no longer arrive."""
        if self._channel.is_closed:
            raise Unavailable(f"queue {self._queue!r} can't be read: the connection is lost")
        if self._marker_task is not None and self._marker_task.done():
            self._marker_task.result()

    async def ack(self, tag: int) -> None:
        """Acknowledge all messages up to and including `tag`."""
        await self._channel.basic_ack(tag, multiple=True, wait=False)

    async def end(self) -> None:
        """Stop trying to publish the end marker, if that has not succeeded yet."""
        if self._marker_task is not None:
            await end_tasks(self._marker_task)
