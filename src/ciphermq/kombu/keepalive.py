"""Keeps the broker from deleting short-lived queues that nobody consumes from yet.

The broker deletes a reply queue that has had no consumer for `limits.REPLY_QUEUE_UNUSED` seconds. A
program may ask for a task's result later than that. So we keep a consumer without credit on the
queue. Everything here except `KeepAlive.renew` runs in the client's thread.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Final

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.client.receiving.subscription import Subscription

_MAX_QUEUES: Final = limits.MAX_CONSUMERS_PER_CONNECTION // 4
"""The most queues that a client keeps alive; the most recently declared ones are kept. Celery
declares a queue for each thread that calls a task, and doesn't tell us when the thread has ended.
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
    """One client's keep-alive consumers, one for each queue. Queues have the broker's names."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._kept: dict[str, _KeptQueue] = {}
        self._declarations = count()

    def share(self, queue: str, holder: object) -> bool:
        """Add `holder` to a queue that is already kept alive. Return False if it is not."""
        if self.is_consuming(queue):
            self._kept[queue].holders.add(holder)
        return self.renew(queue, holder)

    def renew(self, queue: str, holder: object) -> bool:
        """Mark `queue` as just declared. Return False unless it is being kept alive
        for `holder`."""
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
        """Keep a newly declared queue alive until all its holders are released."""
        if self.share(queue, holder):
            return
        failed = self._kept.pop(queue, None)
        consumer = self._client.source(queue, prefetch=0)
        self._kept[queue] = _KeptQueue(consumer, {holder}, exclusive, next(self._declarations))
        consumer.start()
        if failed is not None:
            await failed.consumer.close()
        # Drop the least recently declared queues over the limit. Exclusive queues are exempt,
        # because they must last as long as their connection.
        order = [(kept.declared, name) for name, kept in self._kept.items() if not kept.exclusive]
        for _, name in sorted(order)[:-_MAX_QUEUES]:
            await self.drop(name)

    async def drop(self, queue: str) -> None:
        """Stop keeping `queue` alive, even if it still has holders."""
        if (kept := self._kept.pop(queue, None)) is not None:
            await kept.consumer.close()

    async def release(self, holder: object) -> None:
        """Remove `holder` from all queues, and stop keeping those that have no holder left."""
        for kept in self._kept.values():
            kept.holders.discard(holder)
        for name, kept in list(self._kept.items()):
            if not kept.holders and self._kept.get(name) is kept:
                await self.drop(name)
