"""The async `Receiver`: waits for deliveries, and passes their messages to the application.

The modules `receive_loop` and `calls.scheduler` decide what to do next and which handler to call.
This module only carries out their decisions.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from functools import partial
from pathlib import Path
from typing import Any, Self

from ciphermq._common import clock
from ciphermq._common.quantities import Seconds
from ciphermq.client.affinity import Affinity
from ciphermq.client.context import ClientContext
from ciphermq.client.receiving.acks import Answer
from ciphermq.client.receiving.buffer import ReceiveBuffer
from ciphermq.client.receiving.calls import watchdog
from ciphermq.client.receiving.calls.handler_tasks import YIELD_TIME, run_in_tasks
from ciphermq.client.receiving.calls.handling import check_run
from ciphermq.client.receiving.calls.scheduler import CallOptions, HandlerScheduler
from ciphermq.client.receiving.calls.settler import Settler
from ciphermq.client.receiving.gaps import GapOptions, GapWatch
from ciphermq.client.receiving.inbox_base import InboxBase
from ciphermq.client.receiving.messages import Batch, Message
from ciphermq.client.receiving.opening.acceptance import Acceptance
from ciphermq.client.receiving.opening.unseal import Unsealer
from ciphermq.client.receiving.payload_receiver import ArrivalQueue
from ciphermq.client.receiving.receive_loop import ReceiveLoop
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.errors import CipherMQError, UsageError

Handler = Callable[[Message], Awaitable[object] | object]


class Receiver:
    """Receives the messages of one queue, one by one, in batches or with a handler.

    `Client.receiver` and `Client.subscribe` make a receiver. Use it with `async with`, and loop
    over it with `async for`.

    When a loop asks for the next message, the current one is acked. There is no other
    automatic ack, since an iterator can't see how the loop's body ended. If the block is
    left while the current message is neither acked nor nacked:

    - by a cancellation, an interrupt or a `ReceiverFault`, the message is released: it returns to
      the queue, and the delivery doesn't count as an attempt;
    - by another exception, `break` or `return`, it is nacked.

    To leave the loop after handling a message, call the message's `ack` first, or set a `limit`. A
    batch that can't be opened becomes a dead letter, and the next one is delivered.

    Attributes:
        queue: The name of the queue.
    """

    def __init__(
        self,
        context: ClientContext,
        unsealer: Unsealer,
        queue: str,
        *,
        name: str | None,
        prefetch: int,
        inbox: InboxBase | None,
        limit: int | None,
        timeout: float | None,
        answer: Answer,
        max_payload: int,
        directory: Path,
        acceptance: Acceptance,
        gaps: GapOptions,
        exclusive: bool = False,
    ) -> None:
        self.queue = queue
        self._context = context
        self._source = Subscription(
            context, unsealer, queue, name, prefetch, lambda: None, acceptance, exclusive=exclusive
        )
        self._source.call_on_ending(self._flush_acks)
        self._arrivals = ArrivalQueue(
            unsealer, self._source, max_payload=max_payload, directory=directory
        )
        self._gaps = GapWatch(self._source.counts, inbox, gaps, self._source.wake)
        self._buffer = ReceiveBuffer(
            queue,
            inbox,
            limit,
            self._set_timer,
            answer,
            self._source.allow_for,
            self._source.withdraw,
            gaps=self._gaps,
            on_settled=self._source.on_settled,
            recently_done=self._source.recently_done,
            on_commit_error=self._source.fail,
        )
        self._steps = ReceiveLoop(
            self._source,
            self._arrivals,
            self._buffer,
            timeout=timeout,
            check_gaps=self._gaps.check_async,
        )
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._affinity = Affinity()
        self._wait_lock = asyncio.Lock()
        self._timer: asyncio.TimerHandle | None = None
        self._flush_at = math.inf
        """When `_timer` is due, or infinity if no flush is pending."""
        self._closed = False

    # --- one by one -------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        # The application may have left an earlier `async for` loop by `break` or by an exception.
        # We can't know whether it finished that loop's last message, so nack the message.
        self._buffer.nack_current()
        return self

    async def __anext__(self) -> Message:
        """Ack the previous message, and return the next one."""
        self._buffer.finish()
        if clock.source.monotonic() > self._flush_at:
            # The flush timer is overdue, because the loop's body never awaits. Flush and yield
            # here, or a long batch would outlast the ack timeout.
            self._flush_acks()
            await asyncio.sleep(YIELD_TIME)
            if self._closed:
                raise StopAsyncIteration
        message = await self._next(self._buffer.next_message)
        if message is None:
            raise StopAsyncIteration
        self._buffer.hold(message)
        return message

    async def next(self) -> Message | None:
        """Wait for the next message, which the caller must ack, nack, release or reject.

        Returns:
            The message, or None after `stop` or once `limit` is reached.

        Raises:
            WaitTimeout: Nothing arrived within the receiver's `timeout`.
            ReceiverFault: This machine can't open messages now, for example because of its clock,
                its CRL, a missing key or its Inbox. The messages stay in the queue.
            Refused: The broker refused or ended the consumer: `NotFound`, `AccessRefused`,
                `Superseded`.
            UsageError: The receiver is closed.

        Cancellation:
            No message is lost. A later call returns the next one.
        """
        self._renew_in_time()
        return await self._next(self._buffer.next_message)

    # --- in batches ---------------------------------------------------------------------------

    def batches(self) -> AsyncIterator[Batch]:
        """Iterate over the messages in the batches that they were sent in, for the most throughput.

        Asking for the next batch acks the unsettled messages of the current one.

        Returns:
            An asynchronous iterator of `Batch`, which ends after `stop` or once `limit` is reached.

        Raises:
            WaitTimeout: Nothing arrived within the receiver's `timeout`.
            ReceiverFault: This machine can't open messages now, for example because of its clock,
                its CRL, a missing key or its Inbox. The messages stay in the queue.
            Refused: The broker refused or ended the consumer: `NotFound`, `AccessRefused`,
                `Superseded`.
            UsageError: The receiver is closed.
        """
        self._buffer.nack_current()
        return _Batches(self, self._buffer)

    async def next_batch(self) -> Batch | None:
        """Wait for the next batch, which the caller must ack, nack, release or reject.

        Returns:
            The batch, or None after `stop` or once `limit` is reached.

        Raises:
            WaitTimeout: Nothing arrived within the receiver's `timeout`.
            ReceiverFault: This machine can't open messages now, for example because of its clock,
                its CRL, a missing key or its Inbox. The messages stay in the queue.
            Refused: The broker refused or ended the consumer: `NotFound`, `AccessRefused`,
                `Superseded`.
            UsageError: The receiver is closed.

        Cancellation:
            No message is lost. A later call returns the next one.
        """
        self._renew_in_time()
        return await self._next(self._buffer.next_batch)

    # --- by a handler -------------------------------------------------------------------------

    async def run(
        self,
        handler: Handler,
        *,
        concurrency: int = 1,
        key: Callable[[Message], Hashable] | None = None,
        handler_timeout: Seconds | None = None,
    ) -> None:
        """Call a handler with each message until `stop` or `limit`, then close the receiver.

        A message is acked when the handler returns. If the handler raises, the error is logged and
        the message is nacked. A handler should raise `Requeue` if it can't handle any message at
        the moment. That message and all unstarted ones then return to their places in the queue,
        and the handlers pause. The pause begins at about a second, and grows up to 30 s until a
        handler succeeds. SQLite's errors for a full disk or a locked file are treated like
        `Requeue`. With a `PostgresInbox`, so is a PostgreSQL outage.

        Each call gets a fresh copy of the caller's context variables.

        Args:
            handler: A function or a coroutine function that takes a `Message`. A plain function
                blocks the event loop.
            concurrency: How many messages are handled at a time. Above 1, messages may be handled
                out of order unless you set `key`.
            key: A plain function that returns a message's key, such as its account. Messages of one
                key are handled one after another, in the queue's order. A failing message is
                retried by this receiver without being requeued, and delays only messages with the
                same key. If the `key` function raises, the message becomes a dead letter. The
                receiver must be `exclusive`.
            handler_timeout: How long a call may take. Until then, the receiver keeps extending the
                message's ack timeout at the broker. After that the handler is cancelled, the
                message is nacked, and its Inbox transaction doesn't commit. With None, the queue's
                ack timeout applies, and a handler that outlasts it is logged.

        Raises:
            WaitTimeout: Nothing arrived within the receiver's `timeout`.
            ReceiverFault: This machine can't open messages now, or a handler raised a
                `ReceiverFault` other than `Requeue`. The messages stay in the queue.
            Refused: The broker refused or ended the consumer: `NotFound`, `AccessRefused`,
                `Superseded`.
            UsageError: An argument is invalid, a plain function has a `handler_timeout`, or the
                receiver is closed.

        Cancellation:
            Cancels the running handlers and releases their messages.
        """
        timeout = check_run(handler, concurrency, handler_timeout, awaited=True)
        scheduler = self.new_scheduler(Settler(), CallOptions(concurrency, timeout, key))
        await self.run_calls(scheduler, handler, passes_call=False)

    def new_scheduler(self, settler: Settler, options: CallOptions) -> HandlerScheduler:
        """Internal: create the scheduler for `run_calls`.

        Returns a scheduler whose calls get copies of the present context. Raises `UsageError` if
        the options don't suit this receiver.
        """
        return HandlerScheduler(self._steps, settler, options)

    async def run_calls(
        self, scheduler: HandlerScheduler, handler: Callable[[Any], object], *, passes_call: bool
    ) -> None:
        """Internal: do what `run` does, with the calls of `scheduler`.

        `handler` gets each `HandlerCall` if `passes_call` is true, and otherwise each message.
        """
        async with self:
            next_call = partial(self._next, scheduler.next_call)
            with watchdog.watching(scheduler.log_overdue):
                await run_in_tasks(handler, scheduler, next_call, passes_call=passes_call)

    # --- end ------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Deliver no more messages, and requeue the prefetched ones.

        Loops end, `next` returns None, and `run` returns when its handlers have finished. Messages
        that were delivered can still be settled.
        """
        self._steps.stop()

    async def close(self, error: BaseException | None = None) -> None:
        """Ack or nack the current message, requeue all unacked ones, and end the consumer.

        This waits up to the client's `close_timeout` for the broker to confirm the acks. A second
        call does nothing.

        Args:
            error: The exception that made you close the receiver, if any. The current message of a
                loop is released after a cancellation, an interrupt or a `ReceiverFault`, acked
                after `AlreadyDone`, and otherwise nacked.

        Raises:
            InboxError: The last acks can't be committed to the Inbox. Their messages are
                redelivered.

        Cancellation:
            Ends the wait. Messages whose acks did not reach the broker are redelivered.
        """
        if self._closed or self._affinity.over:
            return
        self._affinity.check()
        self._closed = True
        self._source.stop()
        try:
            await self._buffer.close_async(error)
        finally:
            if self._timer is not None:
                self._timer.cancel()
            await self._steps.close()
        # Skip the last check for gaps if another task still waits for a message, since that task
        # may be running a check.
        checks = isinstance(error, Exception | None) and not self._wait_lock.locked()
        if checks and self._gaps.needs_last_check:
            await self._gaps.check_async()

    async def __aenter__(self) -> Self:
        self._start()
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await self.close(error)

    # --- state ------------------------------------------------------------------------------------

    def skip_payloads(self, unwanted: Callable[[UnsealedBatch], bool]) -> None:
        """Internal: deliver some messages without fetching their large payloads.

        `unwanted`: returns whether a batch's payload is not to be fetched. The receiver must have
        no Inbox.
        """
        self._steps.skips_payload = unwanted

    def renew(self) -> None:
        """Tell the broker that this receiver still works on its unacked messages.

        The broker redelivers them after the queue's `ack_timeout_ms`, by default five minutes.
        Asking for the next message restarts that timeout too, so call this only while handling a
        single message that takes longer.
        """
        self._source.renew()

    @property
    def source(self) -> Subscription:
        """Internal: the subscription that the batches come from."""
        return self._source

    @property
    def closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed

    @property
    def refused(self) -> int:
        """The number of messages that this client has dead-lettered because it can't open them."""
        return self._source.refused

    @property
    def has_checked_for_gaps(self) -> bool:
        """Internal: whether the receiver has checked for missing messages at least once."""
        return self._gaps.reviewed

    @property
    def missing(self) -> int:
        """The number of messages that this receiver has reported as missing."""
        return self._gaps.missing

    @property
    def fetching(self) -> bool:
        """Whether a message has arrived whose large payload is still being fetched."""
        return self._arrivals.fetching

    def _start(self) -> None:
        self._affinity.check()
        if self._closed:
            raise UsageError("this receiver is closed")
        self._source.start()

    def _renew_in_time(self) -> None:
        """Extend the ack timeout of the unacked messages, if that is due.

        A caller of `next` may ack much later. An `async for` loop doesn't need this, because each
        of its acks extends the timeout.
        """
        self._affinity.check()
        self._source.renew_in_time()

    async def _next[T](self, look: Callable[[], T | None]) -> T | None:
        """Fill the buffer until `look` finds something in it, and return that. Return None if the
        receiver has stopped or reached its limit.
        """
        self._affinity.check()
        source, buffer = self._source, self._buffer
        if not (source.stopping or buffer.over) and (found := look()) is not None:
            return found  # the usual case, which needs no lock and no deadline
        async with self._wait_lock:
            if self._closed:
                raise UsageError("this receiver is closed")
            deadline = None if self._timeout is None else clock.source.monotonic() + self._timeout
            while not (source.stopping or buffer.over):
                if (found := look()) is not None:
                    return found
                if (step := self._steps.next_step(deadline)) is not None:
                    await step
            return None

    # --- acks -----------------------------------------------------------------------------------

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # An idle receiver flushes at once, because the broker may need these acks before it
        # delivers the next message.
        delay = 0.0 if self._steps.idle else self._source.ack_interval
        self._flush_at = clock.source.monotonic() + delay
        self._timer = self._loop.call_later(delay, self._flush_acks)

    def _flush_acks(self) -> None:
        """Flush the acks. An error is raised when the application next waits for a message."""
        self._flush_at = math.inf
        try:
            self._buffer.flush_acks()
        except CipherMQError as error:
            self._source.fail(error)


class _Batches(AsyncIterator[Batch]):
    """The iterator that `Receiver.batches` returns."""

    def __init__(self, receiver: Receiver, buffer: ReceiveBuffer) -> None:
        self._receiver = receiver
        self._buffer = buffer

    async def __anext__(self) -> Batch:
        self._buffer.finish()
        batch = await self._receiver.next_batch()
        if batch is None:
            raise StopAsyncIteration
        self._buffer.hold(batch)
        return batch
