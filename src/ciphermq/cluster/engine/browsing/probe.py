"""Finds out for certain what a quorum queue holds.

RabbitMQ answers a passive declaration with the numbers of ready messages and of consumers. That
answer is not reliable enough to delete a queue, for two reasons:

- If the queue's leader doesn't answer within 250 ms, both numbers are 0. Any other answer does come
  from the leader. So a probe that gets two zeros becomes a consumer itself, and asks again until
  the answer includes it.
- Unacked messages are not counted. But anyone who holds one counts as a consumer, even after a
  ``get``, after being cancelled, or on a node that has crashed. So a queue is empty only if it has
  no ready messages and no consumers.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from aiormq import Channel
from aiormq.abc import DeliveredMessage

from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.nodes.consumers import start_consumer
from ciphermq.errors import Unavailable

_TIMEOUT: Final = 20.0
"""Seconds that a queue has to report its counts. This is long enough for it to elect a leader."""
_POLL_INTERVAL: Final = 0.05
_SLOW_ANSWER: Final = 0.25
_SLOW_RETRIES: Final = 3
"""How often a probe asks a slow leader again before it becomes a consumer. A message that the probe
has received returns behind all messages that were requeued earlier, which can change the order.
"""
_PREFETCH: Final = 2000
"""The prefetch of the probe's consumer, in batches. The probe consumes from an empty queue for only
a few milliseconds. The prefetch is large enough for all batches that can arrive in that time.
"""


class ExactCounts(NamedTuple):
    """The counts that a queue's leader has reported, without the probe's own consumer."""

    batches: int
    """The number of batches that no consumer holds."""
    consumers: int
    """The number of consumers that read the queue or hold unacked messages from it."""


class QueueProbe:
    """Gets reliable counts of a quorum queue, by consuming from it if necessary.

    Any messages that the probe receives are requeued when its channel is closed.
    """

    def __init__(self, channel: Channel, name: str) -> None:
        self._channel = channel
        self._name = name
        self._consumer: str | None = None
        self._ended = asyncio.Event()
        self.received: list[DeliveredMessage] = []

    async def counts(self) -> ExactCounts:
        """Return the queue's counts.

        If RabbitMQ reports 0 messages and 0 consumers, the leader may just have been slow. The
        probe then starts consuming, and asks again until the counts include it. From then on it
        receives whatever arrives in the queue.

        Raises `Unavailable` if the queue doesn't answer, and passes on aiormq's errors.
        """
        loop, retries = asyncio.get_running_loop(), _SLOW_RETRIES
        try:
            async with asyncio.timeout(_TIMEOUT):
                while True:
                    asked_at = loop.time()
                    found = await self._channel.queue_declare(self._name, passive=True)
                    ready, consumers = found.message_count or 0, found.consumer_count or 0
                    own = int(self._consumer is not None or bool(self.received))
                    if consumers or (ready and not own):
                        return ExactCounts(ready + len(self.received), consumers - own)
                    if retries and loop.time() - asked_at >= _SLOW_ANSWER:
                        retries -= 1
                        continue
                    await (asyncio.sleep(_POLL_INTERVAL) if own else self._join())
        except TimeoutError:
            raise Unavailable(
                f"queue {self._name!r} does not answer within {_TIMEOUT:g} s: most of its RabbitMQ "
                "nodes may be down"
            ) from None

    async def _join(self) -> None:
        """Become a consumer of the queue: fetch a message, or subscribe if there is none.

        Both requests go through the queue's replicated log, so they wait for a leader.
        """
        message = await self._channel.basic_get(self._name)
        if message.delivery_tag is not None:
            self.received.append(message)
            return
        self._channel.on_consumer_cancel_callbacks.add(lambda _: self._ended.set())
        self._channel.closing.add_done_callback(lambda _: self._ended.set())
        await self._channel.basic_qos(prefetch_count=_PREFETCH)
        self._consumer = await start_consumer(self._channel, self._name, self._receive)

    async def _receive(self, message: DeliveredMessage) -> None:
        self.received.append(message)

    async def wait_for_deletion(self) -> None:
        """Wait until the queue's deletion cancels the probe's consumer.

        By then, the probe has received every message that reached the queue.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT):
                await self._ended.wait()

    async def leave(self) -> None:
        """Cancel the probe's consumer.

        Just closing the channel is not enough, because RabbitMQ would then count the probe as a
        consumer for a moment longer.
        """
        # Don't cancel the consumer if it holds unacked messages. If its RabbitMQ node crashed after
        # the cancellation, RabbitMQ would not requeue those messages.
        if self._consumer is not None and not self.received and not self._ended.is_set():
            with suppress(*FAILURES):
                async with asyncio.timeout(_TIMEOUT):
                    await self._channel.basic_cancel(self._consumer)
