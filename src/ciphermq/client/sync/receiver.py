"""Receiving without ``async``."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Self, TypeVar

from ciphermq.client import tracing
from ciphermq.client.payloads.receiving import ArrivalQueue
from ciphermq.client.receiving.acks import Answer, DeliveryHolder
from ciphermq.client.receiving.buffer import ReceiveBuffer
from ciphermq.client.receiving.handling import Handling, check_handler
from ciphermq.client.receiving.inbox import Inbox, UnsealedBatch
from ciphermq.client.receiving.messages import Batch, Message
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.client.sync.loop import Loop
from ciphermq.errors import UsageError
from ciphermq.model.bitmap import Bitmap
from ciphermq.quantities import Seconds, to_seconds

T = TypeVar("T")


class Receiver:
    """See `ciphermq.client.receiving.receiver.Receiver`: messages are settled by the same rules."""

    def __init__(
        self,
        loop: Loop,
        source: Subscription,
        queue: str,
        *,
        inbox: Inbox | None,
        limit: int | None,
        timeout: Seconds | None,
        answer: Answer,
        arrivals: ArrivalQueue,
    ) -> None:
        """See `Client.receiver`. `answer` sends the replies to its messages."""
        self._loop = loop
        self._source = source
        self._arrivals = arrivals
        self._buffer = ReceiveBuffer(
            queue,
            inbox,
            limit,
            self._on_unflushed,
            answer,
            partial(loop.call, source.allow_for),
            partial(loop.call, source.withdraw),
        )
        self._timeout = to_seconds(timeout)
        self._flushed_at = time.monotonic()
        self._timed = False
        """Whether `_flush_committed` will run."""
        self._idle = False
        """A thread waits for the next message, and there is none."""
        self._closed = False
        self._asking = threading.Lock()
        """Held by the one thread that waits for messages."""
        self._own = threading.local()

    # --- in a loop ------------------------------------------------------------------------------

    def __iter__(self) -> Self:
        self._give_up()
        return self

    def __next__(self) -> Message:
        """The next message. Acks this thread's message before."""
        self._finish()
        message = self.next()
        if message is None:
            raise StopIteration
        self._hand.work = message
        return message

    def batches(self) -> Iterator[Batch]:
        """The messages in the batches they were sent in: the fast way to receive many."""
        self._give_up()
        while True:
            self._finish()
            batch = self.next_batch()
            if batch is None:
                return
            self._hand.work = batch
            yield batch

    @property
    def _hand(self) -> _ThreadMessages:
        """This thread's message: asking for more acks no other thread's."""
        try:
            hand: _ThreadMessages = self._own.hand
        except AttributeError:
            hand = self._own.hand = _ThreadMessages(self._loop)
        return hand

    def _finish(self) -> None:
        if (work := self._hand.take()) is not None:
            work.ack()

    def _give_up(self) -> None:
        if (work := self._hand.take()) is not None:
            work.nack()

    # --- one by one -----------------------------------------------------------------------------

    def next(self) -> Message | None:
        """The next message, for the caller to settle; None at the end (`stop`, `limit`)."""
        return self._next(self._buffer.next_message)

    def next_batch(self) -> Batch | None:
        """The next batch, for the caller to settle; see `next`."""
        return self._next(self._buffer.next_batch)

    def _next(self, look: Callable[[], T | None]) -> T | None:
        if self._closed:
            raise UsageError("this receiver is closed")
        self._loop.check()
        deadline = None if self._timeout is None else time.monotonic() + self._timeout
        with self._asking:
            self._flush_acks_in_time()
            while not self._source.stopping and not self._buffer.over:
                with self._buffer.lock:
                    if (found := look()) is not None:
                        return found
                    if ready := self._arrivals.ready(self._buffer.knows):
                        self._buffer.admit(
                            [elsewhere(arrival, self._loop.call) for arrival in ready]
                        )
                        continue
                if self._arrivals.waiting:
                    self._flush_acks()
                    self._loop.run(self._arrivals.fetch())
                    continue
                if arrivals := self._loop.run(self._source.take(*self._buffer.wanted)):
                    self._arrivals.add(arrivals)
                    continue
                self._idle = True
                try:
                    self._flush_acks()
                    left = None if deadline is None else max(0.0, deadline - time.monotonic())
                    self._loop.run(self._source.wait(self._buffer.next_due(), left, self._timeout))
                finally:
                    self._idle = False
        return None

    # --- acks -----------------------------------------------------------------------------------

    def _flush_acks_in_time(self) -> None:
        if time.monotonic() - self._flushed_at > self._source.ack_interval:
            self._flush_acks()

    def _flush_acks(self) -> None:
        self._flushed_at = time.monotonic()
        with self._buffer.lock:
            self._buffer.flush_acks()

    def _on_unflushed(self) -> None:
        """An ack waits to be flushed. The caller has the buffer's lock."""
        if self._idle:
            # The broker may need this ack before it gives the credit for the next message.
            self._flush_acks()
        elif not self._timed:
            self._timed = True
            self._loop.call(self._flush_later)

    def _flush_later(self) -> None:
        self._loop.loop.call_later(self._source.ack_interval, self._flush_committed)

    def _flush_committed(self) -> None:
        """Flush the acks while the application's threads are at work. Runs in the client's thread,
        which must not wait for the lock: who has it may be waiting for that thread, or for another
        process that uses the Inbox."""
        waiting = True
        if self._buffer.lock.acquire(blocking=False):
            try:
                waiting = self._timed = self._buffer.flush_committed() and not self._closed
            finally:
                self._buffer.lock.release()
        if waiting:
            self._flush_later()

    # --- by a handler ---------------------------------------------------------------------------

    def run(self, handler: Callable[[Message], object], *, concurrency: int = 1) -> None:
        """Give each message to `handler` until `stop`: acked when it returns, nacked when it
        raises. See `ciphermq.client.receiving.receiver.Receiver.run`.

        With a `concurrency` of more than one, handlers run in so many threads. Closes the receiver
        at the end.
        """
        if concurrency < 1:
            raise UsageError(f"concurrency is 1 or more, not {concurrency}")
        check_handler(handler, awaited=False)
        if concurrency > 1 and self._buffer.remembers:
            raise UsageError(
                "an Inbox belongs to one thread, and handlers with a concurrency of "
                f"{concurrency} run in several: use several processes, which may share its file"
            )
        with self:
            handling = Handling(self._source)
            if concurrency == 1:
                self._work(handler, handling)
            else:
                self._work_in_threads(handler, handling, concurrency)

    def _work(self, handler: Callable[[Message], object], handling: Handling) -> None:
        while (message := self.next()) is not None:
            if handling.paused and not self._loop.run(handling.resumed()):
                message.release()
                return
            try:
                with tracing.continued(message):
                    result = handler(message)
            except Exception as error:  # noqa: BLE001 - whatever it is, the next one is shown
                handling.failed(message, error)
            else:
                handling.succeeded(message, result)

    def _work_in_threads(
        self, handler: Callable[[Message], object], handling: Handling, count: int
    ) -> None:
        faults: list[BaseException] = []

        def work() -> None:
            try:
                self._work(handler, handling)
            except BaseException as error:  # noqa: BLE001 - raised below, in the caller's thread
                faults.append(error)
                self.stop()

        threads = [
            threading.Thread(target=work, name=f"ciphermq handler {number}", daemon=True)
            for number in range(count)
        ]
        for thread in threads:
            thread.start()
        try:
            for thread in threads:
                thread.join()
        except BaseException:
            # Ctrl-C: start no more handlers, and let the running ones finish.
            self.stop()
            for thread in threads:
                thread.join()
            raise
        if faults:
            raise faults[0]

    # --- state and end --------------------------------------------------------------------------

    def renew(self) -> None:
        """See `ciphermq.client.receiving.receiver.Receiver.renew`."""
        self._loop.call(self._source.renew)

    @property
    def source(self) -> Subscription:
        """What its batches come from; see `Client.source`."""
        return self._source

    @property
    def closed(self) -> bool:
        """Whether it has been closed."""
        return self._closed

    @property
    def refused(self) -> int:
        """Messages of this client that were dead-lettered because they can't be opened."""
        return self._source.refused

    @property
    def fetching(self) -> bool:
        """Whether a message has come whose large payload is still on its way."""
        return self._arrivals.fetching

    def stop(self) -> None:
        """Show no more messages. Any thread or signal handler may call it."""
        self._loop.call(self._source.stop)

    def close(self, error: BaseException | None = None) -> None:
        """Settle the message in work, return the rest, and wait until the broker has confirmed."""
        if self._closed or self._loop.over:
            return
        self._closed = True
        work = self._hand.take()
        try:
            with self._buffer.lock:
                if work is not None:
                    self._buffer.hold(work)
                self._buffer.close(error)
        finally:
            self._loop.call(self._arrivals.close)
            self._loop.run(self._source.close())

    def __enter__(self) -> Self:
        self._loop.call(self._source.start)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self.close(error)


class _ThreadMessages:
    """The message that one thread's loop works on. If the thread ends first, by an exception say,
    the message is nacked: nothing else would settle it, and other threads' progress would keep it
    from coming again."""

    __slots__ = ("_loop", "work")

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self.work: Message | Batch | None = None

    def take(self) -> Message | Batch | None:
        """Leave the message to the caller to settle."""
        work, self.work = self.work, None
        return work

    def __del__(self) -> None:
        # In a forked child the message is the parent's.
        if self.work is not None and not self._loop.over:
            self.work.nack()


class ThreadDelivery:
    """A delivery that is settled in another thread than its connection's (a
    `messages.DeliveryHolder`)."""

    __slots__ = ("_call", "_delivery")

    def __init__(self, delivery: DeliveryHolder, call: Callable[..., None]) -> None:
        self._delivery = delivery
        self._call = call

    @property
    def lost(self) -> bool:
        return self._delivery.lost

    def ack(self, bits: Bitmap) -> None:
        self._call(self._delivery.ack, bits)

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        def nack() -> None:
            self._delivery.nack(bits, requeue=requeue, reason=reason, detail=detail)

        self._call(nack)

    def put_off(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        def put_off() -> None:
            self._delivery.put_off(bits, delay=delay, tried=tried)

        self._call(put_off)

    def release(self, bits: Bitmap) -> None:
        self._call(self._delivery.release, bits)


def elsewhere(arrival: UnsealedBatch, call: Callable[..., None]) -> UnsealedBatch:
    """`arrival`, to be settled in the thread of its connection by `call`."""
    return arrival._replace(delivery=ThreadDelivery(arrival.delivery, call))
