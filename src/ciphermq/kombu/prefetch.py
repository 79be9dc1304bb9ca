"""One prefetch limit for all the consumers of a channel.

AMQP's limit counts a channel's unacked messages, from whichever queue. The broker counts credit for
each consumer, and credit can't be taken back. Every queue needs some while the channel has
capacity, since any of them may get the next message. So more messages than the limit can arrive,
and a worker that is busy for an hour must not hold them: it requeues them for other workers.

To keep that rare, capacity is offered to one queue at a time, round-robin, and to the next only if
no message follows. All of this runs in the client's thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sized
from typing import Final, Protocol

from ciphermq._common import limits

_OFFER_TIMEOUT: Final = 0.05
"""Seconds after which free capacity is offered to the next queue: more than a round trip."""
_EXCESS_LINGER: Final = 0.25
"""Seconds for which a channel may be over its limit. Short tasks use the excess up meanwhile."""


class LimitedConsumer(Protocol):
    """A consumer, as its channel's limit sees it."""

    credit: int
    """Messages that the broker may still deliver."""

    @property
    def ready(self) -> Sized:
        """Messages that the application has not taken."""

    @property
    def unacked(self) -> int:
        """Messages that have arrived and are not settled."""

    def grant(self, credit: int) -> None:
        """Raise `credit` to this."""

    def requeue_newest(self) -> bool:
        """Requeue a message that the application has not taken; False if there is none."""


class ChannelPrefetch:
    """Gives the consumers of one channel their credit."""

    def __init__(self) -> None:
        self._limit = 0
        self._consumers: list[LimitedConsumer] = []
        """The one that was granted credit last is at the end."""
        self._offer: asyncio.TimerHandle | None = None
        self._requeue: asyncio.TimerHandle | None = None

    def set_limit(self, limit: int) -> None:
        """Allow `limit` unacked messages; 0: the client's default."""
        self._limit = limit
        self.update()

    def add(self, consumer: LimitedConsumer) -> None:
        """Count the messages of a new consumer, and give it credit."""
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
        # Without a limit the application takes all that arrives, and each queue has the default.
        if not self._limit:
            return limits.DEFAULT_PREFETCH
        return self._limit - sum(consumer.unacked for consumer in self._consumers)

    def update(self) -> None:
        """React to a message that has arrived or was settled."""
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
