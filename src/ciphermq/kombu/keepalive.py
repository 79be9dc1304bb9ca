"""Keeps the broker from deleting short-lived queues that nobody consumes from yet.

The broker deletes a reply queue that has had no consumer for `limits.REPLY_QUEUE_UNUSED` seconds. A
program may ask for a task's result later than that. So we keep a consumer on the queue that takes
no messages, because its prefetch is 0. Everything here except `KeepAlive.renew` runs in the
client's thread.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Final

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.client.receiving.subscription import Subscription

_MAX_QUEUES: Final = limits.MAX_CONSUMERS_PER_CONNECTION // 4
"""The maximum number of queues that a client keeps alive. Above it, the least recently declared
queues are dropped. A limit is needed because Celery declares a result queue for each thread that
calls a task, and doesn't tell us when the thread has ended.
"""


@dataclass(slots=True)
class _KeptQueue:
    consumer: Subscription
    holders: set[object]
    exclusive: bool
    declared: int
    """The sequence number of the queue's latest declaration, to find the least recently used queue.
    """


class KeepAlive:
    """One client's keep-alive consumers, one for each queue.

    Queues are named as at the broker, not as in Kombu. A queue's *holders* are the Kombu
    connections that have declared it and still need it.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._kept: dict[str, _KeptQueue] = {}
        self._declarations = count()

    def share(self, queue: str, holder: object) -> bool:
        """Record that the Kombu connection `holder` needs `queue`, if `queue` is being kept alive.

        Return False if the queue has no working keep-alive consumer.
        """
        if self.is_consuming(queue):
            self._kept[queue].holders.add(holder)
        return self.renew(queue, holder)

    def renew(self, queue: str, holder: object) -> bool:
        """Mark `queue` as just declared, so that it is dropped last if there are too many.

        Return False unless the queue is being kept alive for the connection `holder`.
        """
        kept = self._kept.get(queue)
        if kept is None or kept.consumer.feed.failure is not None or holder not in kept.holders:
            return False
        kept.declared = next(self._declarations)
        return True

    def is_consuming(self, queue: str) -> bool:
        """Return whether `queue` has a working keep-alive consumer."""
        kept = self._kept.get(queue)
        return kept is not None and kept.consumer.feed.failure is None

    async def keep(self, queue: str, holder: object, *, exclusive: bool) -> None:
        """Keep a newly declared queue alive until every connection that needs it has closed."""
        if self.share(queue, holder):
            return
        failed = self._kept.pop(queue, None)
        consumer = self._client.source(queue, prefetch=0)
        self._kept[queue] = _KeptQueue(consumer, {holder}, exclusive, next(self._declarations))
        consumer.start()
        if failed is not None:
            await failed.consumer.close()
        # If there are more than `_MAX_QUEUES` queues, drop the least recently declared ones.
        # Exclusive queues are exempt, because they must last as long as their connection.
        order = [(kept.declared, name) for name, kept in self._kept.items() if not kept.exclusive]
        for _, name in sorted(order)[:-_MAX_QUEUES]:
            await self.drop(name)

    async def drop(self, queue: str) -> None:
        """Stop keeping `queue` alive, even if connections still need it."""
        if (kept := self._kept.pop(queue, None)) is not None:
            await kept.consumer.close()

    def is_needed(self, queue: str) -> bool:
        """Return whether a connection keeps `queue` alive."""
        return queue in self._kept

    async def release(self, holder: object) -> None:
        """Forget the connection `holder`, and stop keeping alive the queues that only it needed."""
        for kept in self._kept.values():
            kept.holders.discard(holder)
        for name, kept in list(self._kept.items()):
            if not kept.holders and self._kept.get(name) is kept:
                await self.drop(name)
