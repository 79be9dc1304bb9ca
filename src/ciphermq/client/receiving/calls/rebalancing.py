"""Rebalancing: lets a queue's other consumers have the messages that wait here behind slow calls.

A prefetch that suits fast handlers can be hours of work for slow ones. And a consumer that is alone
on its queue is given whole batches at a time. So a receiver that is behind asks the broker whether
its queue has other consumers. If there are any, the receiver requeues (releases) the messages that
it has not started, and the broker distributes them. From then on the receiver limits its prefetch
to match its speed, or it would get the same messages back.

Releasing a message doesn't use up a delivery attempt. But the message counts as redelivered, which
costs a service two more transactions. So a receiver that is alone or fast releases nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from ciphermq._common.background import restarting
from ciphermq.client.receiving.calls.call import CallState, CallTable, HandlerCall
from ciphermq.client.receiving.calls.shared_transactions import SharedCall
from ciphermq.client.receiving.calls.timer import CheckTimer
from ciphermq.client.receiving.receive_loop import ReceiveLoop

SERVICE_BACKLOG: Final = 2.0  # limit
"""Seconds of work that may wait unstarted in a service's worker while its queue has other
consumers. With more, the worker releases those messages."""

_INTERVAL: Final = 1.0
"""Seconds over which the rate of calls is measured. Once the prefetch is limited, it holds about as
many messages as the receiver handles in this time.
"""


class Rebalancer:
    """Releases a receiver's backlog to the queue's other consumers."""

    def __init__(
        self,
        loop: ReceiveLoop,
        calls: CallTable,
        timer: CheckTimer,
        usable_slots: Callable[[], int],
    ) -> None:
        """Create the rebalancer. `usable_slots` returns how many of the receiver's calls could run
        now.
        """
        self._loop = loop
        self._source = loop.source
        self._calls = calls
        self._timer = timer
        self._usable_slots = usable_slots
        self._finished = 0
        self._limit: int | None = None
        """The limit on the prefetch, in messages, or None if no backlog has been released yet."""
        self._running_at_release: list[HandlerCall] = []
        """The calls that were running when the waiting messages were last released to other
        consumers. After such a release, this receiver consumes through a new consumer at the
        broker. The messages of these calls belong to the old consumer, and so don't count towards
        the new one's prefetch. To make up for that, we lower the prefetch by the number of these
        calls that are still running.
        """
        self._watching: asyncio.Task[None] | None = None

    def count_finished(self, call: HandlerCall) -> None:
        """Count a message whose call has ended. A worker calls this method."""
        if not call.is_recalled:
            self._finished += 1
        if self._running_at_release:
            self._timer.call_soon(self._apply_limit)

    # --- in the client's event loop -------------------------------------------------------------

    def start(self) -> None:
        """Begin to watch the backlog."""
        watching = restarting(self._watch)
        self._watching = self._source.loop.create_task(watching, name="ciphermq backlog")

    def close(self) -> None:
        """Stop watching the backlog."""
        if self._watching is not None:
            self._watching.cancel()

    async def _watch(self) -> None:
        intervals_behind = 0
        while not self._source.stopping:
            before = self._finished
            await asyncio.sleep(_INTERVAL)
            finished = self._finished - before
            if self._limit is not None:
                self._limit = max(self._usable_slots(), finished)
                self._apply_limit()
            intervals_behind = intervals_behind + 1 if self._is_behind(finished) else 0
            # Act only if the receiver was behind for two intervals in a row. It may have been idle
            # for most of the first interval, which makes its rate look too low.
            if intervals_behind > 1 and await self._source.counts.has_other_consumers():
                intervals_behind = 0
                self._release(max(self._usable_slots(), finished))

    def _is_behind(self, finished: int) -> bool:
        calls = [each for each in self._calls.snapshot() if not isinstance(each, SharedCall)]
        if len(calls) < self._usable_slots() or self._loop.suspended:
            return False
        started = sum(
            1 + len(each.redeliveries)
            for each in calls
            if not (each.timed_out or (each.shared or each).waiting_for_slot)
        )
        return self._source.feed.unsettled - started > finished * SERVICE_BACKLOG / _INTERVAL

    def _release(self, limit: int) -> None:
        self._loop.suspended = True
        self._running_at_release = self._calls.snapshot()
        for call in self._running_at_release:
            call.is_recalled = call.waiting_for_slot
        self._limit = limit
        self._apply_limit()
        self._timer.check_now()  # the check requeues the messages, and then resumes the receiver

    def _apply_limit(self) -> None:
        self._running_at_release = [
            each for each in self._running_at_release if self._calls.get(each.key) is each
        ]
        if self._limit is not None:
            slots = sum(each.state is not CallState.MEMBER for each in self._running_at_release)
            self._source.limit_prefetch(max(self._limit - slots, 0))
