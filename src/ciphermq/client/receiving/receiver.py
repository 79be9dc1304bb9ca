"""The async `Receiver`: waits for deliveries, and passes their messages to the application.

`subscription` opens the batches, `buffer` keeps them until they are settled, and `handling` settles
them by the outcome of a handler.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Self, TypeVar
from weakref import WeakMethod

from ciphermq.client import tracing
from ciphermq.client.affinity import Affinity
from ciphermq.client.context import ClientContext
from ciphermq.client.payloads.receiving import ArrivalQueue, is_chunked
from ciphermq.client.receiving.acceptance import Acceptance
from ciphermq.client.receiving.acks import Answer
from ciphermq.client.receiving.buffer import ReceiveBuffer
from ciphermq.client.receiving.gaps import GapOptions, GapWatch
from ciphermq.client.receiving.handling import Handling, check_handler
from ciphermq.client.receiving.inbox_base import InboxBase
from ciphermq.client.receiving.messages import Batch, Message
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.client.receiving.unseal import Unsealer
from ciphermq.errors import CipherMQError, UsageError

T = TypeVar("T")

Handler = Callable[[Message], Awaitable[object] | object]


class Receiver:
    """Receives the messages of one queue, one by one, in batches or with a handler.

    `Client.receiver` and `Client.subscribe` make a receiver. Use it with `async with`, and loop
    over it with `async for`.

    Asking a loop for the next message acks the current one. Nothing else does, since an iterator
    can't see how the loop's body ended. When the block is left with the current message unsettled:

    - by a cancellation, an interrupt or a `ReceiverFault`, the message is released;
    - by another exception, `break` or `return`, it is nacked.

    To leave early with a finished message, call its `ack` first, or set a `limit`. A batch that
    can't be opened becomes a dead letter, and the next one is delivered.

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
    ) -> None:
        self.queue = queue
        self._context = context
        # A weak reference: the connection holds this callback, and would keep a dropped client from
        # being collected.
        on_ending = partial(_call_if_alive, WeakMethod(self._flush_acks))
        self._source = Subscription(context, unsealer, queue, name, prefetch, on_ending, acceptance)
        self._arrivals = ArrivalQueue(
            unsealer, self._source, max_payload=max_payload, directory=directory
        )
        self._inbox = inbox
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
        )
        self._buffer.commit_in_background(self._source.fail)
        self._known: list[UnsealedBatch] = []
        """The last manifests that an Inbox on another machine knows as done."""
        self._skips_payload: Callable[[UnsealedBatch], bool] = self._buffer.knows
        """Whether a large payload is not needed, so that its manifest is delivered as it is."""
        if self._buffer.background is not None:
            self._skips_payload = self._known.__contains__
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._affinity = Affinity()
        self._asking = asyncio.Lock()
        self._timer: asyncio.TimerHandle | None = None
        self._idle = False
        """The application waits for the next message, and there is none."""
        self._closed = False

    # --- one by one -------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        # The application left a loop and starts it again: how it left is not known.
        self._buffer.nack_current()
        return self

    async def __anext__(self) -> Message:
        """The next message. Acks the one before."""
        self._buffer.finish()
        message = await self.next()
        if message is None:
            raise StopAsyncIteration
        self._buffer.hold(message)
        return message

    async def next(self) -> Message | None:
        """Wait for the next message, which the caller has to settle.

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
            Loses no message: a later call gets it.
        """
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
        """Wait for the next batch, which the caller has to settle.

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
            Loses no message: a later call gets it.
        """
        return await self._next(self._buffer.next_batch)

    # --- by a handler -------------------------------------------------------------------------

    async def run(self, handler: Handler, *, concurrency: int = 1) -> None:
        """Call a handler with each message until `stop` or `limit`, then close the receiver.

        A message is acked when the handler returns. If the handler raises, the error is logged and
        the message is nacked. A handler that can't work now, whatever the message, raises
        `Requeue`: the message is released, and all handlers pause for about a second, and longer
        each time up to 30 s, until one succeeds. SQLite's errors for a full disk or a locked file
        count as `Requeue`, and with a `PostgresInbox` so do PostgreSQL's errors for an outage.

        Args:
            handler: A function or a coroutine function that takes a `Message`. A plain function
                blocks the event loop.
            concurrency: How many messages are handled at a time. Above 1, their order is not kept.

        Raises:
            WaitTimeout: Nothing arrived within the receiver's `timeout`.
            ReceiverFault: This machine can't open messages now, or a handler raised such a fault
                other than `Requeue`. The messages stay in the queue.
            Refused: The broker refused or ended the consumer: `NotFound`, `AccessRefused`,
                `Superseded`.
            UsageError: `concurrency` is below 1, the handler is a generator function, or the
                receiver is closed.

        Cancellation:
            Cancels the running handlers and releases their messages.
        """
        if concurrency < 1:
            raise UsageError(f"concurrency must be at least 1, not {concurrency}")
        check_handler(handler, awaited=True)
        async with self:
            handling = Handling(self._source, self._inbox)
            workers = [
                self._loop.create_task(self._work(handler, handling)) for _ in range(concurrency)
            ]
            try:
                await asyncio.wait(workers, return_when=asyncio.FIRST_EXCEPTION)
            finally:
                for worker in workers:
                    worker.cancel()
                outcomes = await asyncio.gather(*workers, return_exceptions=True)
            for outcome in outcomes:
                if isinstance(outcome, Exception):
                    raise outcome

    async def _work(self, handler: Handler, handling: Handling) -> None:
        while (message := await self.next()) is not None:
            if handling.paused and not await handling.resumed():
                message.release()
                return
            try:
                with tracing.continued(message):
                    result = handler(message)
                    if inspect.isawaitable(result):
                        result = await result
            except asyncio.CancelledError as error:
                # Either this worker was cancelled, or something that the handler waited for.
                if (worker := asyncio.current_task()) is None or worker.cancelling():
                    raise
                handling.failed(message, error)
            except Exception as error:  # noqa: BLE001 - whatever it is, the next one is delivered
                handling.failed(message, error)
            else:
                handling.succeeded(message, result)

    # --- end ------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Deliver no more messages.

        Loops end, `next` returns None, and `run` returns when its handlers have. Messages that were
        delivered can still be settled.
        """
        self._source.stop()

    async def close(self, error: BaseException | None = None) -> None:
        """Settle the current message, requeue all unsettled ones, and end the consumer.

        This waits up to the client's `close_timeout` for the broker to confirm the acks. A second
        call does nothing.

        Args:
            error: The exception that ends the receiver's use, if any. The current message of a loop
                is released after a cancellation, an interrupt or a `ReceiverFault`, acked after
                `AlreadyDone`, and otherwise nacked.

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
        self.stop()
        try:
            await self._buffer.close_async(error)
        finally:
            self._arrivals.close()
            if self._timer is not None:
                self._timer.cancel()
            await self._source.close()
        # A task that still asks for a message may be checking.
        checks = isinstance(error, Exception | None) and not self._asking.locked()
        if checks and self._gaps.needs_last_check:
            await self._gaps.check_async()

    async def __aenter__(self) -> Self:
        self._start()
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await self.close(error)

    # --- state ------------------------------------------------------------------------------------

    def skip_payloads(self, unwanted: Callable[[UnsealedBatch], bool]) -> None:
        """Deliver only the manifest of some large payloads. The receiver must have no Inbox.

        Internal: for CipherMQ's own use.

        Args:
            unwanted: Returns whether a batch's payload is not to be fetched.
        """
        self._skips_payload = unwanted

    def renew(self) -> None:
        """Tell the broker that this receiver still works on its unacked messages.

        The broker redelivers them after the queue's `ack_timeout_ms`, by default five minutes.
        Asking for the next message renews them too, so call this only during a single message that
        takes longer.
        """
        self._source.renew()

    @property
    def source(self) -> Subscription:
        """The subscription that the batches come from.

        Internal: for CipherMQ's own use.
        """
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
    def missing(self) -> int:
        """The number of messages that this receiver has reported in gaps."""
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

    @property
    def _over(self) -> bool:
        return self._source.stopping or self._buffer.over

    async def _next(self, look: Callable[[], T | None]) -> T | None:
        """What `look` finds in the buffer, which is filled until it finds something."""
        self._affinity.check()
        if not self._over and (found := look()) is not None:
            return found  # the usual case: no lock, no clock
        async with self._asking:
            self._start()
            deadline = None if self._timeout is None else self._loop.time() + self._timeout
            while not self._over:
                if (found := look()) is not None:
                    return found
                if self._gaps.next_due() == 0:
                    self._buffer.flush_acks()
                    await self._gaps.check_async()
                elif (
                    ready := self._arrivals.ready(self._skips_payload)
                ) or self._buffer.unadmitted:
                    if (background := self._buffer.background) is None:
                        self._buffer.admit(ready)
                    else:
                        await self._buffer.admit_async(background, ready)
                elif self._arrivals.waiting:
                    await self._arrivals.fetch()
                elif arrivals := await self._source.take(*self._buffer.wanted):
                    self._arrivals.add(arrivals)
                    if (background := self._buffer.background) is not None:
                        self._known.clear()
                        for arrival in filter(is_chunked, arrivals):
                            if await background.inbox.knows_async(arrival):
                                self._known.append(arrival)
                else:
                    self._buffer.flush_acks()
                    left = None if deadline is None else max(0.0, deadline - self._loop.time())
                    self._idle = True
                    try:
                        with self._buffer.waiting(self._source.wake):
                            await self._source.wait(self._buffer.next_due(), left, self._timeout)
                    finally:
                        self._idle = False
            return None

    # --- acks -----------------------------------------------------------------------------------

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # The broker may need these acks before it gives the credit for the next message.
        delay = 0.0 if self._idle else self._source.ack_interval
        self._timer = self._loop.call_later(delay, self._flush_acks)

    def _flush_acks(self) -> None:
        """Flush the acks when the application doesn't ask for the next message."""
        try:
            self._buffer.flush_acks()
        except CipherMQError as error:
            self._source.fail(error)


def _call_if_alive(method: WeakMethod[Callable[[], None]]) -> None:
    if (alive := method()) is not None:
        alive()


class _Batches(AsyncIterator[Batch]):
    """`Receiver.batches`."""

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
