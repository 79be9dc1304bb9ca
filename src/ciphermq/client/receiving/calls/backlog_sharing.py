"""Lets a queue's other consumers have the messages that wait here behind slow calls.

A prefetch that suits fast handlers can be hours of work for slow ones, and a lone consumer gets
whole batches. So a receiver that is behind asks the broker whether its queue has other consumers.
If so, it releases the messages that it has not started, and the broker shares them out. From then
on its prefetch follows its rate, or it would get the same messages back.

A release counts no attempt. But the message counts as redelivered, which costs a service two more
transactions, so a receiver that is alone or fast releases nothing.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, Final

from ciphermq._common.background import restarting
from ciphermq.client.receiving.calls.call_groups import CallGroup, GroupingScheduler
from ciphermq.client.receiving.calls.scheduler import HandlerCall, HandlerScheduler

SERVICE_BACKLOG: Final = 2.0  # limit
"""Seconds of work that may wait unstarted in a service's worker while its queue has other
consumers. With more, the worker releases those messages."""

_INTERVAL: Final = 1.0
"""Seconds over which the rate is measured. A limited prefetch has the work of one interval."""


class SharingScheduler(HandlerScheduler):
    """Releases its backlog to other consumers."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._on_finished = self._count
        self._finished = 0
        self._limit: int | None = None
        """The most messages to hold; None until the first release."""
        self._carried: list[HandlerCall] = []
        """The calls that ran at the last release, which the new consumer's credit doesn't count."""
        self._watching: asyncio.Task[None] | None = None

    def _count(self, _: HandlerCall) -> None:
        self._finished += 1
        if self._carried:
            self._call_soon(self._apply_limit)

    # --- in the client's event loop -------------------------------------------------------------

    def start(self) -> None:
        """See `HandlerScheduler.start`."""
        super().start()
        watching = restarting(self._watch)
        self._watching = self._source.loop.create_task(watching, name="ciphermq backlog")

    def close(self) -> None:
        """See `HandlerScheduler.close`."""
        super().close()
        if self._watching is not None:
            self._watching.cancel()

    async def _watch(self) -> None:
        intervals_behind = 0
        while not self._source.stopping:
            before = self._finished
            await asyncio.sleep(_INTERVAL)
            finished = self._finished - before
            if self._limit is not None:
                self._limit = max(self._concurrency, finished)
                self._apply_limit()
            intervals_behind = intervals_behind + 1 if self._is_behind(finished) else 0
            # The first interval may have been idle until just before its end.
            if intervals_behind > 1 and await self._source.counts.has_other_consumers():
                intervals_behind = 0
                self._release(max(self._concurrency, finished))

    def _is_behind(self, finished: int) -> bool:
        calls = [each for each in list(self._calls.values()) if not isinstance(each, CallGroup)]
        if len(calls) < self._concurrency or self._loop.suspended:
            return False
        started = sum(1 + len(each.redeliveries) for each in calls if not each.timed_out)
        return self._source.feed.unsettled - started > finished * SERVICE_BACKLOG / _INTERVAL

    def _release(self, limit: int) -> None:
        self._loop.suspended = True
        self._carried = list(self._calls.values())
        self._limit = limit
        self._apply_limit()
        self._check()  # requeues, and then resumes

    def _apply_limit(self) -> None:
        self._carried = [each for each in self._carried if self._calls.get(each.key) is each]
        if self._limit is not None:
            # A group's members have no time of their own, and no slot.
            slots = sum(each.began != math.inf for each in self._carried)
            self._source.limit_prefetch(max(self._limit - slots, 0))


class SharingGroupingScheduler(SharingScheduler, GroupingScheduler):
    """Releases its backlog, except for the messages of open transactions."""
