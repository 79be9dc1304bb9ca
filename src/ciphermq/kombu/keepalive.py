"""Keeps the broker from deleting short-lived queues that nobody consumes from yet.

The broker deletes a reply queue that has no consumer for `limits.REPLY_QUEUE_UNUSED` seconds. A
program may ask for a task's result later than that, so it holds a consumer without credit on the
queue. All but `KeepAlive.renew` runs in the client's thread.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Final

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.client.receiving.subscription import Subscription

_MAX_QUEUES: Final = limits.MAX_CONSUMERS_PER_CONNECTION // 4
"""Queues that a client keeps alive, the most recently declared ones. Celery declares one for each
thread that calls a task, and doesn't say when the thread has ended."""


@dataclass(slots=True)
class _KeptQueue:
    consumer: Subscription
    holders: set[object]
    exclusive: bool
    declared: int
    """The number of its latest declaration."""


class KeepAlive:
    """The keep-alive consumers of one client, by the broker's name of their queue."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._kept: dict[str, _KeptQueue] = {}
        self._declarations = count()

    def share(self, queue: str, holder: object) -> bool:
        """Keep `queue` for `holder` too, if it is kept already and still exists."""
        if self.is_consuming(queue):
            self._kept[queue].holders.add(holder)
        return self.renew(queue, holder)

    def renew(self, queue: str, holder: object) -> bool:
        """Count `queue` as just declared, if it is kept for `holder` and still exists."""
        kept = self._kept.get(queue)
        if kept is None or kept.consumer.feed.failure is not None or holder not in kept.holders:
            return False
        kept.declared = next(self._declarations)
        return True

    def is_consuming(self, queue: str) -> bool:
        """Whether one of the consumers of `queue` is from here."""
        kept = self._kept.get(queue)
        return kept is not None and kept.consumer.feed.failure is None

    async def keep(self, queue: str, holder: object, *, exclusive: bool) -> None:
        """Keep a queue that has just been declared, until its last holder is released."""
        if self.share(queue, holder):
            return
        failed = self._kept.pop(queue, None)
        consumer = self._client.source(queue, prefetch=0)
        self._kept[queue] = _KeptQueue(consumer, {holder}, exclusive, next(self._declarations))
        consumer.start()
        if failed is not None:
            await failed.consumer.close()
        # An exclusive queue lasts as long as its connection.
        order = [(kept.declared, name) for name, kept in self._kept.items() if not kept.exclusive]
        for _, name in sorted(order)[:-_MAX_QUEUES]:
            await self.drop(name)

    async def drop(self, queue: str) -> None:
        """Keep `queue` no longer, whoever holds it."""
        if (kept := self._kept.pop(queue, None)) is not None:
            await kept.consumer.close()

    async def release(self, holder: object) -> None:
        """Release all queues of `holder`."""
        for kept in self._kept.values():
            kept.holders.discard(holder)
        for name, kept in list(self._kept.items()):
            if not kept.holders and self._kept.get(name) is kept:
                await self.drop(name)
