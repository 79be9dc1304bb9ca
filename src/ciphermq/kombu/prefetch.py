"""One prefetch limit for all the consumers of a channel.

AMQP's prefetch limit counts a channel's unacked messages from all its queues together. Our broker
instead counts credit for each consumer: how many more messages the broker may deliver to it. Credit
can't be taken back. While the channel is under its limit, every queue needs some credit, because
any queue may get the next message. So more messages than the limit can arrive. A worker that is
busy for an hour must not hold these excess messages, so it requeues them for other workers.

To make excess messages rare, the channel grants its free capacity as credit to one queue at a time,
round-robin. It waits briefly for a message before it grants credit to the next queue too. All of
this runs in the client's thread.

Granting credit for several tasks at a time would save a frame for each task. But the credit also
flushes the previous task's ack, and a delayed ack would let that task run twice after a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sized
from typing import Final, Protocol

from ciphermq._common import limits

_OFFER_TIMEOUT: Final = 0.05
"""Seconds to wait for a message after granting credit to one queue, before the channel's next queue
gets credit too. This is longer than a round trip to the broker.
"""
_EXCESS_LINGER: Final = 0.25
"""Seconds for which a channel may hold more messages than its prefetch limit allows. After that,
the excess messages are requeued.

If the tasks are short, the worker handles the excess messages in that time.
"""


class LimitedConsumer(Protocol):
    """The interface that `ChannelPrefetch` needs from a consumer."""

    credit: int
    """How many more messages the broker may deliver."""

    @property
    def ready(self) -> Sized:
        """The messages that have arrived, but that the application has not taken yet."""

    @property
    def unacked(self) -> int:
        """The number of messages that have arrived and are not settled."""

    def grant(self, credit: int) -> None:
        """Raise the consumer's credit to `credit`, if it is lower."""

    def requeue_newest(self) -> bool:
        """Requeue the newest message in `ready`. Return False if `ready` is empty."""


class ChannelPrefetch:
    """Shares one channel's prefetch limit among its consumers, by granting them credit."""

    def __init__(self) -> None:
        self._limit = 0
        self._consumers: list[LimitedConsumer] = []
        """The consumers in round-robin order. A consumer moves to the end when it gets its turn."""
        self._offer: asyncio.TimerHandle | None = None
        self._requeue: asyncio.TimerHandle | None = None

    def set_limit(self, limit: int) -> None:
        """Allow `limit` unacked messages. With 0, each queue gets the client's default prefetch."""
        self._limit = limit
        self.update()

    def add(self, consumer: LimitedConsumer) -> None:
        """Include a new consumer in the channel's prefetch limit, and give it credit."""
        self._consumers.append(consumer)
        consumer.grant(self._free)
        self.update()

    def remove(self, consumer: LimitedConsumer) -> None:
        """Forget a consumer that has ended."""
        self._consumers.remove(consumer)
        self.update()

    @property
    def has_ready(self) -> bool:
        """Whether a message of any queue waits for the application."""
        return any(consumer.ready for consumer in self._consumers)

    @property
    def _free(self) -> int:
        # Without a limit, the application takes every message that arrives, and each queue gets the
        # default prefetch.
        if not self._limit:
            return limits.DEFAULT_PREFETCH
        return self._limit - sum(consumer.unacked for consumer in self._consumers)

    def update(self) -> None:
        """Apply the prefetch limit again, after a message has arrived or was settled.

        If the channel is under its limit, grant credit to its consumers. If it is over the limit,
        start a timer to requeue the excess messages.
        """
        free, loop = self._free, asyncio.get_running_loop()
        if self._offer is not None:
            self._offer.cancel()
            self._offer = None
        if free < 0:
            self._requeue = self._requeue or loop.call_later(_EXCESS_LINGER, self._requeue_excess)
        elif self._requeue is not None:
            self._requeue.cancel()
            self._requeue = None
        if not self._limit:
            for consumer in self._consumers:
                consumer.grant(free - consumer.unacked)
        elif wanting := [consumer for consumer in self._consumers if consumer.credit < free]:
            self._consumers.remove(wanting[0])
            self._consumers.append(wanting[0])
            wanting[0].grant(free)
            if len(wanting) > 1:
                self._offer = loop.call_later(_OFFER_TIMEOUT, self.update)

    def _requeue_excess(self) -> None:
        for consumer in reversed(self._consumers):
            while self._free < 0 and consumer.requeue_newest():
                pass
        self._requeue = None
