"""The receive loop: decides what a receiver does next, for every kind of receiver.

A message passes three stages. The `Subscription` opens its batch, the `ArrivalQueue` fetches a
large payload, and the `ReceiveBuffer` asks the Inbox and holds the message until it is settled.

A *driver* (the async receiver, the blocking receiver or Kombu's consumer) takes messages from the
buffer, and calls `next_step` when the buffer is empty. That method never waits for the network. It
returns such work as a coroutine, which the async receiver and Kombu's consumer await, and which the
blocking receiver runs in the client's thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from ciphermq._common import clock
from ciphermq._common.background import restarting
from ciphermq.client.receiving import waiting_reports
from ciphermq.client.receiving.acks import DeliveryInfo
from ciphermq.client.receiving.buffer import ReceiveBuffer
from ciphermq.client.receiving.payload_receiver import ArrivalQueue, is_chunked
from ciphermq.client.receiving.remote_inbox import BackgroundCommits
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.subscription import Subscription

Step = Coroutine[Any, Any, None]
Batches = list[UnsealedBatch]

RETRY_INTERVAL: Final = 0.01
"""Seconds until the event loop tries the buffer's lock again. The event loop must not block on that
lock, whose holder may be waiting for the event loop or for a database.
"""

_CLOSE_LINGER: Final = 0.05
"""Seconds that a stopped receiver waits before it requeues its messages one batch at a time. We
wait because `close` often follows, and `close` requeues all messages with a single request.
"""


class ReceiveLoop:
    """Moves one receiver's deliveries to its buffer, or back to their queue."""

    def __init__(
        self,
        source: Subscription,
        arrivals: ArrivalQueue,
        buffer: ReceiveBuffer,
        *,
        timeout: float | None = None,
        check_gaps: Callable[[], Step | None] = lambda: None,
        screen: Callable[[Batches], Batches] = list,
        wrap: Callable[[Batches], Batches] = list,
    ) -> None:
        """Create the loop for a driver: the async or blocking receiver, or Kombu's consumer.

        Args:
            timeout: The receiver's timeout, from which the driver computes its deadlines.
            check_gaps: Checks for gaps in the application's thread, or returns a step that does so.
            screen: Returns the opened batches to keep, before any large payload is fetched.
            wrap: Adapts the batches so that the application's thread may settle them.
        """
        self.source = source
        self.buffer = buffer
        self.idle = False
        """Whether the application is waiting for a message, and none is available."""
        self.suspended = False
        """Whether the receiver is paused, so that it takes no messages. The receiver's own thread
        may set this before it calls `requeue_unstarted`.
        """
        self.full = False
        """Whether the scheduler of handler calls has no capacity for more messages. While this is
        true, no further delivery is opened.
        """
        self.timeout_held = False
        """Whether the receiver's `timeout` is stopped, because handlers still have work."""
        self.unreported: Batches = []
        """The opened redeliveries that `report_read` has yet to report as waiting."""
        self._known: Batches = []
        """The recently opened batches whose large payload need not be fetched, because a remote
        Inbox has them as done or refuses them.
        """
        self.skips_payload: Callable[[UnsealedBatch], bool] = (
            buffer.knows if buffer.background is None else self._known.__contains__
        )
        """Returns whether a batch's large payload is not needed. The batch is then passed on
        without fetching that payload.
        """
        self._arrivals = arrivals
        self._timeout = timeout
        self._check_gaps = check_gaps
        self._screen = screen
        self._wrap = wrap
        self._earliest_deadline = 0.0
        self._moving = False
        """Whether a running coroutine holds batches that have left one stage (`source`,
        `_arrivals`, `buffer`) and not reached the next. A requeue must wait, or it would miss them.
        """
        self._requeuing: asyncio.Task[None] | None = None
        self._owes_credit = False
        """Whether the receiver has resumed after a pause, but has not asked the broker for more
        deliveries yet. During the pause it has kept transient requests, which the broker doesn't
        store, and it handles those first.
        """

    @property
    def takes_nothing(self) -> bool:
        """Whether the receiver is suspended or stopping, so that no further message may start."""
        return self.suspended or self.source.stopping

    @property
    def has_arrivals(self) -> bool:
        """Whether deliveries have arrived that `next_step` has yet to move into the buffer."""
        return bool(self.source.ready or self._arrivals.waiting or self.buffer.unadmitted)

    def next_step(self, deadline: float | None, longest_wait: float | None = None) -> Step | None:
        """Decide how to fill the buffer, and return a coroutine if that needs a wait.

        The caller runs the coroutine, if any, and then checks the buffer again. The coroutine
        raises `WaitTimeout` at the `deadline`, and returns after `longest_wait` seconds.
        """
        buffer, arrivals = self.buffer, self._arrivals
        if self.suspended or self.full:
            buffer.flush_acks()
            return self._receive(True, None, None)
        if arrivals.waiting or buffer.unadmitted:
            with buffer.lock:
                if ready := arrivals.ready(self.skips_payload):
                    buffer.add(self._wrap(ready))
                    if self.source.feed.reports_waiting:
                        opened = ready + arrivals.queued()
                        self.unreported += [each for each in opened if each.origin.redelivered]
                if buffer.unadmitted:
                    if buffer.background is not None:
                        return self._admit(buffer.background)
                    buffer.admit(())
                    return None
            buffer.flush_acks()
            return self._fetch()
        if buffer.gaps is not None and buffer.gaps.next_due() == 0:
            buffer.flush_acks()
            return self._check_gaps()
        if self.source.ready:
            return self._receive(False, None, None)
        # An idle receiver sends each ack at once. Set the flag before the flush, so that an ack
        # that another thread makes just after the flush is not left waiting.
        self.idle = True
        buffer.flush_acks()
        due = buffer.next_due()
        return self._receive(True, longest_wait if due is None else due, deadline)

    def report_read(self) -> None:
        """Tell the broker that the opened redeliveries have crashed nothing, and now only wait."""
        waiting_reports.report(self._wrap(self.unreported), "worker")
        self.unreported = []

    def hold_timeout(self, held: bool) -> None:
        """Stop the receiver's `timeout` while handlers have work (`held`), and restart it after."""
        if self._timeout is not None and held != self.timeout_held:
            self._earliest_deadline = clock.source.monotonic() + self._timeout
            self.timeout_held = held

    # --- steps, in the client's event loop ------------------------------------------------------

    async def _receive(self, wait: bool, due: float | None, deadline: float | None) -> None:
        source, buffer = self.source, self.buffer
        try:
            if wait:
                if self._owes_credit and self._requeuing is None:
                    self._owes_credit = False
                    source.feed.resume()
                left = None
                if deadline is not None and not self.timeout_held:
                    deadline = max(deadline, self._earliest_deadline)
                    left = max(0.0, deadline - clock.source.monotonic())
                if buffer.inbox is None:
                    await source.wait(due, left, self._timeout)
                else:
                    # Wake up if another worker or receiver requeues a message that the Inbox
                    # stores.
                    with buffer.inbox.waiting(source.queue, source.wake):
                        await source.wait(due, left, self._timeout)
                if source.stopping:
                    return
            self.idle, self._moving = False, True
            most, size = buffer.wanted
            if opened := await source.take(0 if self.suspended or self.full else most, size):
                self._arrivals.add(self._screen(opened))
                if buffer.background is not None:
                    self._known.clear()
                    for arrival in filter(is_chunked, opened):
                        if await buffer.background.inbox.knows_async(arrival):
                            self._known.append(arrival)
        finally:
            self.idle = self._moving = False

    async def _fetch(self) -> None:
        if self._arrivals.waiting:
            if self.source.feed.reports_waiting:
                waiting_reports.report(self._arrivals.queued(), "nothing")
            await self._arrivals.fetch()

    async def _admit(self, background: BackgroundCommits) -> None:
        self._moving = True
        try:
            await self.buffer.admit_async(background)
        finally:
            self._moving = False

    # --- suspending and ending, in the client's event loop --------------------------------------

    def requeue_unstarted(self) -> asyncio.Task[None]:
        """Stop deliveries until `resume`, and requeue all messages that the application hasn't got.

        The broker doesn't store transient requests, and would drop them on a requeue. So they are
        kept here, unless the receiver stops. Returns the task that does the work. Further calls
        return the same task until `resume`.
        """
        if self._requeuing is None:
            self._requeuing = self.source.loop.create_task(
                restarting(self._requeue), name="ciphermq requeue"
            )
            self.source.wake()
        return self._requeuing

    async def _requeue(self) -> None:
        feed, lock = self.source.feed, self.buffer.lock
        if self.source.stopping:
            await asyncio.sleep(_CLOSE_LINGER)
        # Suspend the consumer first, or the broker would deliver the requeued messages here again.
        feed.suspend(final=self.source.stopping)
        while True:
            busy = feed.suspending or self._moving or self._arrivals.fetching
            if not busy and lock.acquire(blocking=False):
                break
            await asyncio.sleep(RETRY_INTERVAL)
        try:
            kept = set() if self.source.stopping else feed.transient_batches()

            def keeps(origin: DeliveryInfo) -> bool:
                return (origin.sender or "").encode() + origin.batch_id in kept

            # Requeue the oldest first to keep the order, since another consumer may get each
            # message at once.
            self.buffer.requeue_unstarted(keeps)
            self._arrivals.requeue(lambda arrival: keeps(arrival.origin))
            feed.requeue_buffered(kept)
        finally:
            lock.release()

    def resume(self) -> None:
        """Take messages again, once `requeue_unstarted` is done."""
        if not self.source.stopping:
            self._earliest_deadline = clock.source.monotonic() + (self._timeout or 0)
            self.suspended, self._requeuing = False, None
            # During the pause we may have kept transient requests, which the broker doesn't store
            # and so can't take back. If so, don't ask for more deliveries yet. Otherwise each pause
            # would add another whole prefetch of such requests.
            self._owes_credit = bool(self.source.feed.transient_batches())
            if not self._owes_credit:
                self.source.feed.resume()
            self.source.wake()

    def stop(self) -> None:
        """See `Receiver.stop`."""
        if not self.source.stopping:
            self.source.stop()
            if self.source.started and not self.source.loop.is_closed():
                if self._requeuing is not None:
                    # A paused receiver has a consumer without credit. While that consumer exists, a
                    # successor of the same name would take over the messages of our running calls.
                    self.source.feed.suspend(final=True)
                self.requeue_unstarted()

    async def close(self) -> None:
        """End the consumer, after the buffer has been closed."""
        if self._requeuing is not None:
            self._requeuing.cancel()
        self._arrivals.close()
        await self.source.close()
