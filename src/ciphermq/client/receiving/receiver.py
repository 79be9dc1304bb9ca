"""Receiving: messages one by one, in batches, or by a handler; acked when they are done.

In a loop, asking for the next message acks the one before: its body has run to the end. Nothing
else acks it, because a loop can't see how its body ended. A `break` may be success, and an
exception that is caught outside of the loop looks the same. So, when the block is left::

    async with client.receiver() as messages:   with a message unsettled
        async for message in messages:          by an exception:      it is nacked
            ...                                 by cancellation:      it is released, no try
                                                in any other way:     it is nacked

To leave early with a finished message, call `message.ack()` first, or set a `limit` beforehand.
`batches()` does the same with whole batches. `run(handler)` acks a message when its handler
returns, and nacks it when the handler raises.

A batch that can't be opened is dead-lettered with the reason, and the next one is shown.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Final, Self, TypeVar
from weakref import WeakMethod

from ciphermq import limits
from ciphermq.client import tracing
from ciphermq.client.affinity import Affinity
from ciphermq.client.connection.reconnect import Backoff
from ciphermq.client.context import ClientContext
from ciphermq.client.payloads.receiving import ArrivalQueue
from ciphermq.client.receiving.acceptance import Acceptance
from ciphermq.client.receiving.deliveries import ConsumerDeliveries
from ciphermq.client.receiving.inbox import Inbox, UnsealedBatch
from ciphermq.client.receiving.messages import AckFlusher, Answer, Batch, BatchAcks, Message
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.client.receiving.unseal import Unsealer
from ciphermq.clock import now_ms
from ciphermq.errors import AlreadyDone, CipherMQError, ReceiverFault, Requeue, UsageError
from ciphermq.model import bitmap
from ciphermq.telemetry import get_logger

T = TypeVar("T")

Handler = Callable[[Message], Awaitable[object] | object]


class Receiver:
    """Receives from one queue. Made by `Client.receiver`; starts at its first use."""

    def __init__(
        self,
        context: ClientContext,
        unsealer: Unsealer,
        queue: str,
        *,
        name: str | None,
        prefetch: int,
        inbox: Inbox | None,
        limit: int | None,
        timeout: float | None,
        answer: Answer,
        max_payload: int,
        directory: Path,
        acceptance: Acceptance,
    ) -> None:
        """See `Client.receiver`. `answer` sends the replies to its messages."""
        self.queue = queue
        self._context = context
        # Weakly: the connection holds it, and would keep a dropped client from being collected.
        on_ending = partial(_call_if_alive, WeakMethod(self._flush_acks))
        self._source = Subscription(context, unsealer, queue, name, prefetch, on_ending, acceptance)
        self._arrivals = ArrivalQueue(
            unsealer, self._source, max_payload=max_payload, directory=directory
        )
        self._buffer = ReceiveBuffer(
            queue,
            inbox,
            limit,
            self._set_timer,
            answer,
            self._source.allow_for,
            self._source.withdraw,
        )
        self._skips_payload: Callable[[UnsealedBatch], bool] = self._buffer.knows
        """Whether a large payload is not needed, so that its manifest is delivered as it is."""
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
        self._buffer.give_up()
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
        """The next message, for the caller to settle; None at the end (`stop`, `limit`).

        Raises `WaitTimeout` when none arrives within the receiver's time-out, a `ReceiverFault`
        when this machine can't open what arrives, or the broker's refusal.
        """
        return await self._next(self._buffer.next_message)

    # --- in batches ---------------------------------------------------------------------------

    def batches(self) -> AsyncIterator[Batch]:
        """The messages in the batches they were sent in: the fast way to receive many.

        Asking for the next batch acks the unsettled messages of the one before.
        """
        self._buffer.give_up()
        return _Batches(self, self._buffer)

    async def next_batch(self) -> Batch | None:
        """The next batch, for the caller to settle; see `next`."""
        return await self._next(self._buffer.next_batch)

    # --- by a handler -------------------------------------------------------------------------

    async def run(self, handler: Handler, *, concurrency: int = 1) -> None:
        """Give each message to `handler`, a function or a coroutine function, until `stop`.

        A message is acked when the handler returns. When it raises, the error is logged, the
        message is nacked and redelivered later, and the next one is shown. A handler that can't
        work now, whatever the message, raises `Requeue`: no try is counted, and all handlers pause,
        longer each time.

        Up to `concurrency` messages are handled at a time; with more than one, order is not kept.
        Closes the receiver at the end.

        Raises what `next` raises. Cancelling releases the messages in work.
        """
        if concurrency < 1:
            raise UsageError(f"concurrency is 1 or more, not {concurrency}")
        check_handler(handler, awaited=True)
        async with self:
            handling = Handling(self._source)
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
            except Exception as error:  # noqa: BLE001 - whatever it is, the next one is shown
                handling.failed(message, error)
            else:
                handling.succeeded(message, result)

    # --- end ------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Show no more messages: `next` returns None, loops end, `run` returns when its handlers
        have."""
        self._source.stop()

    async def close(self, error: BaseException | None = None) -> None:
        """Settle the message in work as the top of this module says, return the rest to the
        queue, and wait until the broker has confirmed the acks, at most the client's time-out
        for closing."""
        if self._closed or self._affinity.over:
            return
        self._affinity.check()
        self._closed = True
        self.stop()
        try:
            self._buffer.close(error)
        finally:
            self._arrivals.close()
            if self._timer is not None:
                self._timer.cancel()
            await self._source.close()

    async def __aenter__(self) -> Self:
        self._start()
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await self.close(error)

    # --- state ------------------------------------------------------------------------------------

    def skip_payloads(self, unwanted: Callable[[UnsealedBatch], bool]) -> None:
        """Deliver the manifest, and fetch nothing, of each large payload that is `unwanted`. For
        receivers without an Inbox."""
        self._skips_payload = unwanted

    def renew(self) -> None:
        """Tell the broker that unacked messages are still wanted. It redelivers them after a time
        without any sign of the receiver (5 minutes by default). Asking for the next message is such
        a sign, so this is only for a single message that takes longer."""
        self._source.renew()

    @property
    def source(self) -> Subscription:
        """What its batches come from; see `Client.source`."""
        return self._source

    @property
    def closed(self) -> bool:
        """Whether it has been closed, or is being closed."""
        return self._closed

    @property
    def refused(self) -> int:
        """Messages of this client that were dead-lettered because they can't be opened."""
        return self._source.refused

    @property
    def fetching(self) -> bool:
        """Whether a message has come whose large payload is still on its way."""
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
                if ready := self._arrivals.ready(self._skips_payload):
                    self._buffer.admit(ready)
                elif self._arrivals.waiting:
                    await self._arrivals.fetch()
                elif arrivals := await self._source.take(*self._buffer.wanted):
                    self._arrivals.add(arrivals)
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


async def fetch(
    context: ClientContext,
    unsealer: Unsealer,
    queue: str,
    messages: int,
    directory: Path,
    acceptance: Acceptance,
) -> list[UnsealedBatch]:
    """The oldest messages of `queue`, in whole batches, opened. Large payloads go to `directory`.

    Raises a `ReceiverFault` when this machine can't open them now; they return to the queue then.
    """
    connection = await context.connection.wait_connected(context.timeouts.request)
    connection.clock.check(now_ms())
    await context.register(connection)
    consumer = ConsumerDeliveries(connection)
    for frame in await connection.fetch(queue, messages):
        consumer.deliver(frame)
    arrivals: list[UnsealedBatch] = []
    waiting = ArrivalQueue(
        unsealer, None, max_payload=limits.PAYLOAD_IN_MEMORY, directory=directory
    )
    try:
        for delivery in list(consumer.held.values()):
            arrival = await unsealer.open(delivery, queue, acceptance)
            if arrival is not None:
                waiting.add([arrival])
        while waiting.waiting:
            arrivals += waiting.ready(lambda _: False)
            if waiting.waiting:
                await waiting.fetch()
    except BaseException:  # cancelled, too, while a token or the broker was asked
        for delivery in list(consumer.held.values()):
            delivery.put_off(delivery.live, delay=None, tried=False)
        raise
    return arrivals


def messages_of(arrivals: Sequence[UnsealedBatch], answer: Answer) -> list[Message]:
    """All messages of `arrivals`. Each ack is sent at once, since no later call would flush it.
    `answer` sends their replies."""

    def flush() -> None:
        flusher.flush()

    flusher = AckFlusher(None, flush, answer)
    return [
        message
        for arrival in arrivals
        for message in Batch(
            arrival.messages,
            arrival.origin,
            BatchAcks(arrival.origin, arrival.live, arrival.delivery, flusher),
        )
    ]


# The asynchronous and the synchronous receiver both use `ReceiveBuffer`. Each waits for deliveries
# in its own way and adds the opened batches here. Everything after that happens in the
# application's thread, the only one that may use the application's Inbox.


_OPENED_TOGETHER: Final = 8
"""Batches for one commit of an Inbox that stores payloads. Without an Inbox, small ones: then
their acks share a write."""
_SMALL: Final = 64 * limits.KIB


class ReceiveBuffer:
    """One receiver's messages from opening to settling."""

    def __init__(
        self,
        queue: str,
        inbox: Inbox | None,
        limit: int | None,
        on_unflushed: Callable[[], None] | None = None,
        answer: Answer | None = None,
        on_done: Callable[[int], None] | None = None,
        on_over: Callable[[], None] = lambda: None,
    ) -> None:
        """`limit`: how many messages to show in all; then `on_over` is called.
        `on_unflushed`, `answer`: see `AckFlusher`.
        `on_done`: as there, unless the Inbox stores payloads: then the broker has its acks already.
        """
        self._queue = queue
        self._inbox = inbox
        self._left = limit
        self._on_over = on_over
        if inbox is not None and inbox.store_payloads:
            on_done = None
        self._flusher = AckFlusher(inbox, on_unflushed, answer, on_done)
        self.lock = self._flusher.lock
        """To be held around every call where threads share a receiver."""
        self._opened: list[UnsealedBatch] = []
        """Batches that the Inbox has not admitted yet."""
        self._ready: deque[Batch] = deque()
        self._showing: Iterator[Message] = iter(())
        self._shown_of: Batch | None = None
        self._in_hand: Message | Batch | None = None

    def knows(self, arrival: UnsealedBatch) -> bool:
        """Whether the Inbox will show nothing of this batch."""
        return self._inbox is not None and self._inbox.knows(arrival)

    @property
    def remembers(self) -> bool:
        """Whether there is an Inbox."""
        return self._inbox is not None

    # --- showing --------------------------------------------------------------------------------

    @property
    def over(self) -> bool:
        """Whether `limit` messages were shown."""
        return self._left is not None and self._left <= 0

    @property
    def wanted(self) -> tuple[int, int]:
        """How many batches to open at a time, and no more once they have so many bytes."""
        if self._inbox is None:
            return _OPENED_TOGETHER, _SMALL
        # An Inbox without payloads tells two deliveries of one batch apart when it has shown one.
        return (_OPENED_TOGETHER if self._inbox.store_payloads else 1), limits.PREFETCH_BYTES

    def next_message(self) -> Message | None:
        """The next message to show; None: more must be opened first."""
        while (message := self._next_shown()) is None:
            self._shown_of = self._next_ready()
            if self._shown_of is None:
                return None
            self._showing = iter(self._shown_of)
        if self._left is not None:
            self._count(1)
        return message

    def next_batch(self) -> Batch | None:
        """The next batch to show; None: more must be opened first."""
        batch = self._next_ready()
        if batch is not None and self._left is not None:
            if len(batch) > self._left:
                # Messages beyond the limit return to the queue at the end.
                batch.narrow(bitmap.of(islice(bitmap.indices(batch.bits), self._left)))
            self._count(len(batch))
        return batch

    def _count(self, messages: int) -> None:
        self._left = (self._left or 0) - messages
        if self.over:
            self._on_over()

    def next_due(self) -> float | None:
        """Seconds until a pending message is due without a new delivery; None: there is none."""
        return None if self._inbox is None else self._inbox.next_due(self._queue)

    def waiting(self, wake: Callable[[], None]) -> AbstractContextManager[None]:
        """During the block, `wake` is called when `next_due` may have changed: another worker or
        another receiver has given back a pending message."""
        return nullcontext() if self._inbox is None else self._inbox.waiting(self._queue, wake)

    def admit(self, arrivals: Sequence[UnsealedBatch]) -> None:
        """Add opened batches. What an Inbox can't admit now is tried again at the next look."""
        self._opened += arrivals
        arrivals = self._opened
        if self._inbox is None:
            self._ready += [
                Batch(
                    arrival.messages,
                    arrival.origin,
                    BatchAcks(arrival.origin, arrival.live, arrival.delivery, self._flusher),
                )
                for arrival in arrivals
            ]
        else:
            if any(arrival.origin.redelivered for arrival in arrivals):
                # Finished messages among these may not be in the Inbox yet.
                self._flusher.flush()
            self._ready += self._inbox.admit(arrivals, self._flusher)
        self._opened = []

    def _next_shown(self) -> Message | None:
        batch = self._shown_of
        if batch is None:
            return None
        if batch.settling.delivery.lost:
            # The rest will be redelivered: shown now, it would be shown twice.
            batch.settling.drop(bitmap.of(message.index for message in self._showing))
        for message in self._showing:
            if not message.settled:
                return message
        self._shown_of = None
        return None

    def _next_ready(self) -> Batch | None:
        if self._opened:
            self.admit(())
        while self._ready:
            batch = self._ready.popleft()
            if not batch.settling.delivery.lost:
                return batch
            batch.settling.drop(batch.settling.open)
        return None if self._inbox is None else self._inbox.take(self._queue, self._flusher)

    # --- in work --------------------------------------------------------------------------------

    def hold(self, shown: Message | Batch) -> None:
        """A loop starts to work on this."""
        self._in_hand = shown

    def finish(self) -> None:
        """The loop asks for the next one: ack this one."""
        hand, self._in_hand = self._in_hand, None
        if hand is not None:
            hand.ack()

    def give_up(self) -> None:
        """The loop was left for an unknown reason: nack what it worked on."""
        hand, self._in_hand = self._in_hand, None
        if hand is not None:
            hand.nack()

    def flush_acks(self) -> None:
        """Flush the acks to the Inbox and the broker; raises `InboxError`."""
        self._flusher.flush()

    def flush_committed(self) -> bool:
        """Send the acks that need no commit of the Inbox; return whether others wait."""
        self._flusher.flush_committed()
        return self._flusher.unflushed

    def close(self, error: BaseException | None) -> None:
        """The receiver ends, by `error` or in order: settle the message in work, return the
        rest."""
        if isinstance(error, AlreadyDone):
            self.finish()
        elif error is None or not _nobodys_fault(error):
            self.give_up()
        self._in_hand = None
        self._flusher.release()


def _nobodys_fault(error: BaseException) -> bool:
    """Whether a block was left for a reason unrelated to its message: it was cancelled or
    interrupted, or this machine's Inbox failed."""
    return not isinstance(error, Exception) or isinstance(error, ReceiverFault)


# The asynchronous and the synchronous receiver both use `Handling`. A handler raises `Requeue` when
# it can't work now, whatever the message, for example because a database is down. The message is
# then returned without counting a try, and no message is shown for a while, longer each time until
# a handler succeeds. The same happens when SQLite reports a full disk or a locked file: otherwise
# each message would use up its tries on that.


_log = get_logger("client")

_LOOK: Final = 0.1
"""Seconds between checks during a pause whether the receiver has been stopped."""

_NOT_RUN: Final = (CoroutineType, GeneratorType, AsyncGeneratorType)

_DATABASE_FAILED: Final = {5, 8, 10, 13, 14}
"""SQLite's primary codes for faults of the disk or another process, not of a statement: BUSY,
READONLY, IOERR, FULL, CANTOPEN."""


def check_handler(handler: Callable[..., object], *, awaited: bool) -> None:
    """Raise `UsageError` for a function whose body a call does not run: its messages would count as
    done. `awaited`: its result is awaited."""
    for function in (handler, getattr(handler, "__call__", None)):  # noqa: B004 - that of its class
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError("a handler can't `yield`: its body would never run")
        if inspect.iscoroutinefunction(function) and not awaited:
            raise UsageError(
                "a handler of `ciphermq.sync` must be a plain function: use `ciphermq.connect` "
                "for coroutine functions"
            )


def _database_failed(error: BaseException) -> bool:
    # Every sqlite3 error has this attribute, so the module need not be imported.
    code = getattr(error, "sqlite_errorcode", None)
    return isinstance(code, int) and code & 0xFF in _DATABASE_FAILED


class Handling:
    """One `run` of a receiver. Its workers pause together."""

    def __init__(self, source: Subscription) -> None:
        """`source`: what the messages come from."""
        self._source = source
        self._backoff = Backoff(limits.REQUEUE_PAUSE_FIRST, limits.REQUEUE_PAUSE_MOST)
        self._until = 0.0

    def succeeded(self, message: Message, result: object) -> None:
        """The handler has returned `result`. Raises `UsageError` when that is work which has not
        run: a lambda, say, called a coroutine function."""
        if isinstance(result, _NOT_RUN):
            if isinstance(result, CoroutineType):
                result.close()  # avoids a warning as well
            raise UsageError(
                f"the handler returned a {type(result).__name__}, whose body has not run: the "
                "message stays in the queue"
            )
        message.ack()
        self._backoff.reset()

    def failed(self, message: Message, error: BaseException) -> None:
        """The handler has raised `error`, which is raised again if no message can be handled any
        more."""
        if isinstance(error, AlreadyDone):
            message.ack()
        elif isinstance(error, Requeue) or _database_failed(error):
            message.release()
            self._put_off(error)
        elif isinstance(error, ReceiverFault):
            raise error  # the Inbox failed, not the message
        else:
            _log.warning("a handler failed", message=message.id, exc_info=error)
            message.nack()

    def _put_off(self, error: BaseException) -> None:
        now = time.monotonic()
        if now < self._until:
            return  # this handler was already at work when the pause began
        pause = self._backoff.next()
        self._until = now + pause
        _log.warning("handlers can't work now", reason=str(error), pause=round(pause, 1))

    @property
    def paused(self) -> bool:
        """Whether no handler may be called now."""
        return time.monotonic() < self._until

    async def resumed(self) -> bool:
        """Wait until the pause is over; False when the receiver is stopped before. Runs in the
        connection's event loop."""
        while self.paused and not self._source.stopping:
            # Prefetched messages are still wanted, however long this takes.
            self._source.renew_in_time()
            await asyncio.sleep(min(_LOOK, max(0.0, self._until - time.monotonic())))
        return not self.paused
