"""Picks the messages for `run(key=...)`: in order for each ordering key, and in parallel for
different keys.

The broker never sees a key. It delivers the whole queue, in order, to one exclusive consumer, and
four rules keep that order for each key:

1. A key is busy until its handler has returned, even after a timeout or a lost connection.
2. A failed message stays unacked, and is retried here, because after a requeue the broker would
   deliver its successors during the back-off. So delivery attempts are counted here too.
3. After a reject, a key continues only when the broker has stored the reject. Otherwise a crash
   could bring the message back after its successors.
4. Waiting messages are only ever requeued all together: when the consumer is lost, when the
   receiver closes, or when every handler is hung. The broker then redelivers them in order. A
   message that was running then, and fails later, is requeued after them.

A retry whose pause is over goes behind the other keys' messages that have arrived, but behind at
most one prefetch of them. Otherwise enough failing keys would starve all newer messages.

A shared transaction may have several messages of one key, in order. All its keys are busy until the
transaction ends. The buffer's lock guards all state.

A standby that takes over counts a failing message's attempts from zero.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable
from typing import Final

from ciphermq._common import clock, limits
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.acks import BatchAcks, DeliveryHolder
from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.call import CallTable, HandlerCall
from ciphermq.client.receiving.calls.handling import HandlerFailure, KeyFunction
from ciphermq.client.receiving.calls.key_queues import KeyedMessage, KeyQueues
from ciphermq.client.receiving.calls.pause import HandlerPause
from ciphermq.client.receiving.calls.picker import may_share
from ciphermq.client.receiving.calls.timer import CheckTimer
from ciphermq.client.receiving.messages import Message, identity_of, redelivery_of
from ciphermq.client.receiving.receive_loop import RETRY_INTERVAL, ReceiveLoop
from ciphermq.errors import UsageError
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.retry_policy import Reject, Retry, RetryPolicy

_log = get_logger("client")

_COUNTED_MESSAGES: Final = 4096
"""For how many messages the count of failed attempts is remembered, in addition to the messages
that the receiver holds now. A count must outlive its delivery, because the message is redelivered
after a lost connection. But the message may never come back to this receiver, so the number of
counts needs a limit.
"""

_WARNING_INTERVAL: Final = 60.0
"""Seconds between two warnings that waiting messages have filled the prefetch."""


def _check_receiver(loop: ReceiveLoop) -> None:
    """Raise `UsageError` if this receiver can't keep the messages of each ordering key in order."""
    if not loop.source.feed.exclusive:
        raise UsageError(
            "`key` needs `receiver(exclusive=True)`: otherwise another consumer could handle "
            "messages of the same key at the same time"
        )
    if loop.buffer.inbox is not None and loop.buffer.inbox.store_payloads:
        raise UsageError(
            "`key` needs an Inbox without `store_payloads`: a standby would overtake the messages "
            "that this Inbox has stored"
        )


class KeyOrder:
    """A `MessagePicker` that takes the oldest message whose ordering key is not busy with an
    earlier message.
    """

    def __init__(
        self,
        loop: ReceiveLoop,
        calls: CallTable,
        timer: CheckTimer,
        pause: HandlerPause,
        key: KeyFunction,
    ) -> None:
        """Create the picker. Raises `UsageError` if `key` is invalid or doesn't suit the
        receiver.
        """
        handling.check_key(key)
        _check_receiver(loop)
        self._loop = loop
        self._source = loop.source
        self._buffer = loop.buffer
        self._buffer.retry_in_place(self._retry)
        self._calls = calls
        self._timer = timer
        self._pause = pause
        self._key_of = key
        self._reports_waiting = loop.source.feed.reports_waiting
        self._queues = KeyQueues()
        self._positions = itertools.count()
        self._requeued_before = 0
        """When all handlers hang, the waiting messages are requeued at the broker. This is the
        position in the delivery order at which that last happened.
        """
        self._running: dict[Hashable, KeyedMessage] = {}
        """The message of each running call, with its ordering key and position, by
        `HandlerCall.key`.
        """
        self._failures: OrderedDict[Hashable, int] = OrderedDict()
        """The number of failed attempts of each message, by `identity_of`."""
        self._unkeyed: Message | None = None
        """The next message, while its ordering key has not been computed yet. No later message may
        overtake it.
        """
        self._newest: DeliveryHolder | None = None
        """The last delivery that was taken from the buffer. When the consumer is lost, all its
        deliveries are lost together, so checking this one is enough to notice that.
        """
        self._confirmations: list[asyncio.Task[None]] = []
        self._asking: asyncio.Task[None] | None = None
        self._confirmed: list[Hashable] = []
        """The ordering keys that may continue, because the broker has stored the rejection of their
        previous message. Only the client's event loop uses this list.
        """
        self._worker_waits = False
        self._warn_at = -math.inf
        self._note_arrivals_at = -math.inf
        self._old_positions = range(0)
        """The positions, in the order of delivery, of the messages that arrived between the last
        two calls of `_note_arrivals`. If such a message is still waiting or running at the next
        call, that call tells the gap detector that the message has arrived.
        """

    # --- in the workers -------------------------------------------------------------------------

    def take(self) -> HandlerCall | None:
        source, queues = self._source, self._queues
        if self._loop.suspended or source.stopping or self._buffer.over:
            return None
        self._drop_lost()
        now = clock.source.monotonic()
        if self._loop.unreported and not self._buffer.unadmitted and now >= self._pause.until:
            self._read_redeliveries()
        while now >= self._pause.until and source.feed.failure is None:
            if queues.has_ready(now):
                if (call := self._start(queues.take())) is not None:
                    self._wake_if_needed(now)
                    return call
            elif self._retries_are_overdue():
                queues.admit_retries()
            elif queues.size >= limits.PREFETCH_BYTES or not self._enqueue_next():
                if not queues.has_due_retries or self._loop.has_arrivals:
                    self._warn_if_full(now)
                    break
                queues.admit_retries()
        if source.feed.failure is None:
            # Another worker may be blocked waiting for deliveries. Wake it if it has work now.
            self._wake_if_needed(now)
        self._worker_waits = True
        self._loop.full = now < self._pause.until or queues.size >= limits.PREFETCH_BYTES
        self._loop.hold_timeout(self._loop.full or not queues.idle)
        return None

    def _read_redeliveries(self) -> None:
        """Compute the keys of all opened messages, and then report the redeliveries as waiting.

        A payload can crash the `key` function, and only the broker counts such a crash. So that
        function must have run before the broker stops blaming the message.
        """
        while self._enqueue_next():
            if self._unkeyed is not None:  # the function has met an outage
                return
        self._loop.report_read()

    def _retries_are_overdue(self) -> bool:
        """Return whether retries are due, and no further message may overtake them."""
        queues = self._queues
        return queues.has_due_retries and (
            queues.size >= limits.PREFETCH_BYTES
            or queues.overtakers >= self._source.feed.credit.target()
        )

    def take_more(self, first: HandlerCall, count: int) -> list[HandlerCall]:
        queues = self._queues
        keys = [self._running[first.key].key]
        calls: list[HandlerCall] = []
        # A shared transaction may take several messages with the same ordering key. So we mark each
        # key as free during this loop, and as busy again afterwards. That is safe, because no other
        # worker can take a message meanwhile.
        queues.free(keys[0])
        try:
            while len(calls) < count:
                if not queues.has_ready(first.began):
                    if queues.size >= limits.PREFETCH_BYTES or not self._enqueue_next():
                        break
                elif not may_share(queues.peek().message):
                    break
                elif (call := self._start(taken := queues.take())) is not None:
                    calls.append(call)
                    keys.append(taken.key)
                    queues.free(taken.key)
        finally:
            queues.hold(keys)
        self._wake_if_needed(first.began)
        return calls

    def put_back(self, calls: list[HandlerCall]) -> None:
        for call in reversed(calls):
            del self._calls[call.key]
            taken = self._running.pop(call.key)
            self._queues.put_back(taken)
            self._queues.free(taken.key)

    def _drop_lost(self) -> None:
        if self._newest is not None and self._newest.lost:
            self._newest = None
            for message in self._queues.remove(lambda each: each.settling.delivery.lost):
                message.settling.drop(message.bits)

    def _enqueue_next(self) -> bool:
        """Move the buffer's next message to the queue of its ordering key. Return False if the
        buffer has no message.
        """
        message = self._unkeyed = self._unkeyed or self._buffer.next_uncounted()
        if message is None:
            return False
        try:
            key = self._calls.context.copy().run(self._key_of, message)
            hash(key)
        except Exception as error:  # noqa: BLE001 - whatever it is, other messages go on
            self._key_failed(message, error)
            return True
        handling.check_result(key, "key function")
        self._unkeyed = None
        if not message.settled:
            self._newest = message.settling.delivery
            self._queues.append(KeyedMessage(next(self._positions), key, message))
            if self._reports_waiting and (first := self._queues.first(key)) and first.is_paused:
                message.settling.delivery.note_waiting(message.bits, "retry")
        return True

    def _key_failed(self, message: Message, error: Exception) -> None:
        failure = handling.failure_of(error)
        if failure is HandlerFailure.RECEIVER:
            raise error
        if failure is HandlerFailure.OUTAGE:
            self._pause.begin(error)
        else:
            # We can't retry the message: its ordering key is unknown, so later messages with the
            # same key would overtake it.
            _log.error(
                "a key function failed, so its message becomes a dead letter",
                **handling.names_of(message),
                exc_info=error,
            )
            message.reject("key")
            self._unkeyed = None

    def _start(self, taken: KeyedMessage) -> HandlerCall | None:
        message = taken.message
        if message.settled or message.settling.delivery.lost:
            message.settling.drop(message.bits)
            self._queues.free(taken.key)
            return None
        if self._reject_if_exhausted(taken):
            return None
        name = message.settling, message.bits
        self._running[name] = taken
        call = self._calls[name] = HandlerCall(message, name, self._calls.context.copy())
        self._buffer.count(1)
        if self._buffer.over:
            self._wake_worker()
        return call

    def _retry(self, settling: BatchAcks, bits: Bitmap, delay: float | None, tried: bool) -> bool:
        """Keep a running message that is nacked or released, for a retry in this receiver. This
        implements `acks.RetryInPlace`.
        """
        if (running := self._running.get((settling, bits))) is None:
            return False
        if tried:
            identity = identity_of(running.message)
            failures = self._failures[identity] = self._failures.pop(identity, 0) + 1
            if (
                len(self._failures)
                > self._queues.count + self._calls.concurrency + _COUNTED_MESSAGES
            ):
                self._failures.popitem(last=False)
            self._timer.call_soon(self._ask_max_tries)
            verdict = self._policy(running.message).after(failures, delay)
            delay = verdict.delay if isinstance(verdict, Retry) else 0
        if running.position < self._requeued_before and self._rejection(running.message) is None:
            # All handlers hung while this message was running, so its consumer was ended, and a
            # standby receiver may have taken over the queue. The message must therefore go back to
            # the broker, and can't be retried here.
            settling.delivery.requeue_later(bits, delay=None, tried=False)
            return True
        # Always wait a little before the retry. Otherwise a message that the handler always
        # releases would run again at once, and starve the messages of other ordering keys.
        due = clock.source.monotonic() + max(delay or 0, RETRY_INTERVAL)
        message = redelivery_of(running.message)
        self._queues.put_back(running._replace(message=message, due=due, is_paused=bool(delay)))
        if delay and self._reports_waiting:
            self._report_waiting(running.key)
        return True

    def _report_waiting(self, key: Hashable) -> None:
        """Tell the broker not to blame a paused key's messages if this process is killed.

        Decoding them and computing their key has crashed nothing, and the caller counts the crashes
        of handler calls itself.
        """
        batches: defaultdict[BatchAcks, Bitmap] = defaultdict(int)
        for waiting in self._queues.of_key(key):
            batches[waiting.message.settling] |= waiting.message.bits
        for settling, bits in batches.items():
            settling.delivery.note_waiting(bits, "retry")

    def _policy(self, message: Message) -> RetryPolicy:
        return RetryPolicy(message.queue, self._source.counts.max_tries or message.origin.max_tries)

    def _rejection(self, message: Message) -> Reject | None:
        """Return the rejection of a message that has no attempt left, or None if it has one."""
        if not self._failures or not (failures := self._failures.get(identity_of(message))):
            return None
        verdict = self._policy(message).after(failures)
        return verdict if isinstance(verdict, Reject) else None

    def _reject_if_exhausted(self, waiting: KeyedMessage) -> bool:
        """Reject a message if it has no delivery attempt left, and return whether it was rejected.
        Its ordering key must be busy, and is freed once the broker has stored the rejection.
        """
        message = waiting.message
        if (rejection := self._rejection(message)) is None or message.settling.delivery.lost:
            return False
        del self._failures[identity_of(message)]
        message.reject(rejection.reason)
        self._free_after_reject(waiting.key)
        return True

    def hold_during_pause(self, message: Message) -> None:
        message.release()  # `_retry` keeps the message at the front of its key's queue

    def finished(self, call: HandlerCall) -> None:
        self._drop_lost()
        position, key, message, *_ = self._running.pop(call.key)
        settling, first = message.settling, self._queues.first(key)
        # A message that timed out has not failed if its commit was already under way, and
        # succeeded.
        failed = (settling.nacked | settling.timed_out) & ~settling.committed & message.bits
        # `first` is the next waiting message with this ordering key. After a failure or a
        # redelivery, it is another attempt at the message that has just finished. The code below
        # cares only about that case, so set `first` to None if it is a different message.
        if first is not None and identity_of(first.message) != identity_of(message):
            first = None
        if not failed:
            self._failures.pop(identity_of(message), None)
            if first is not None:
                first.message.ack()
        elif first is not None and first.position == position:
            if self._reject_if_exhausted(first):
                return
        elif not settling.delivery.lost:
            # The message has failed, but this receiver won't retry it. It was rejected, or it was
            # requeued at the broker because all handlers had hung.
            if not call.is_overdue:
                self._failures.pop(identity_of(message), None)
            self._free_after_reject(key)
            return
        # Freeing the key may make its next message ready. We wake no other worker for that message,
        # because this worker asks for its next call at once.
        self._queues.free(key)
        if first is not None:
            self._timer.check_soon()  # schedule the end of the message's back-off

    def _free_after_reject(self, key: Hashable) -> None:
        if (background := self._buffer.background) is not None:
            # The rejection may still be queued behind the Inbox's background commits. So we wait
            # for the broker's confirmation only after those commits.
            background.store([], lambda: self._await_reject(key))
        else:
            self._timer.call_soon(lambda: self._await_reject(key))

    def _wake_if_needed(self, now: float) -> None:
        ready = self._queues.has_ready(now) or self._queues.has_due_retries
        has_capacity = self._loop.full and self._queues.size < limits.PREFETCH_BYTES
        timeout_begins = self._loop.timeout_held and self._queues.idle
        if now >= self._pause.until and (ready or has_capacity or timeout_begins):
            self._wake_worker()

    def _wake_worker(self) -> None:
        """Wake the worker that waits for deliveries. The other workers wait behind it."""
        if self._worker_waits:
            self._worker_waits = False
            self._timer.call_soon(self._source.wake)

    def _warn_if_full(self, now: float) -> None:
        """Warn if a worker is idle because the prefetch is full of messages that wait for an
        earlier message with the same ordering key.
        """
        queues = self._queues
        full = queues.count + len(self._running) >= self._source.feed.credit.target()
        if queues.count and now >= self._warn_at and (full or queues.size >= limits.PREFETCH_BYTES):
            self._warn_at = now + _WARNING_INTERVAL
            longest = queues.longest()
            # The ordering key comes from the decrypted message, and must not be logged. So the log
            # names one of the key's messages instead.
            _log.warning(
                "messages that wait for their key fill the prefetch, so other keys wait too",
                queue=self._source.queue,
                **handling.names_of(longest[0].message),
                of_its_key=len(longest),
                waiting=queues.count,
            )

    # --- in the client's event loop -------------------------------------------------------------

    def start(self) -> None:
        self._source.feed.credit.eager = True

    def close(self) -> None:
        for task in self._confirmations:
            task.cancel()
        if self._asking is not None:
            self._asking.cancel()

    def _ask_max_tries(self) -> None:
        """Ask the broker for the queue's `max_tries` in the background, because an operator may
        have changed that limit.
        """
        if self._timer.is_running and (self._asking is None or self._asking.done()):
            asking = self._source.counts.ask_max_tries()
            self._asking = self._source.loop.create_task(asking, name="ciphermq max_tries")

    def _await_reject(self, key: Hashable) -> None:
        async def wait() -> None:
            await self._source.feed.wait_for_nacks()
            self._confirmed.append(key)
            self._timer.check_now()

        if self._timer.is_running:
            task = self._source.loop.create_task(wait(), name="ciphermq reject")
            self._confirmations.append(task)
            task.add_done_callback(self._confirmations.remove)

    def may_renew(self) -> bool:
        # Renewing the ack deadline keeps the waiting messages from timing out. But a renewal
        # applies to all unacked messages, and the message of a hung handler must time out. So we
        # don't renew while there is such a message.
        overdue = [call.message for call in self._calls.snapshot() if call.is_overdue]
        return all(message.settled or message.settling.delivery.lost for message in overdue)

    def supervise(self, now: float, supervise_calls: Callable[[float], float]) -> float:
        # A suspended receiver must requeue its waiting messages. `supervise_calls` may end a
        # suspension or begin one, so we check both before and after that call.
        self._requeue_if_suspended()
        delay = supervise_calls(now)
        self._requeue_if_suspended()
        while self._confirmed:
            self._queues.free(self._confirmed.pop())
        self._wake_if_needed(now)
        self._note_arrivals(now)
        times = self._queues.next_due, self._pause.until, self._note_arrivals_at
        return min([delay, *(each - now for each in times if each > now)])

    def _requeue_if_suspended(self) -> None:
        """While the receiver is suspended because every handler is hung, requeue the waiting
        messages, so that a standby receiver can take them.
        """
        if not self._loop.suspended:
            return
        for message in [*self._queues.remove(lambda _: True), self._unkeyed]:
            if message is not None:
                self._buffer.put_back(message)
        self._unkeyed, self._requeued_before = None, next(self._positions)
        if self._loop.requeue_unstarted().done():
            self._buffer.requeue_put_back()

    def _note_arrivals(self, now: float) -> None:
        """Tell the gap detector about the messages that have long been waiting or running here.

        The detector normally learns of a message only when it is settled, and would otherwise
        report these messages as missing.
        """
        gaps = self._buffer.gaps
        if gaps is None or now < self._note_arrivals_at:
            return
        self._note_arrivals_at = now + max(gaps.timeout, 1) / 4
        for position, _, message, *_ in (*self._running.values(), *self._queues):
            if position in self._old_positions and message.origin.sighting is not None:
                gaps.returning(message.origin, message.bits, lambda: None, block=False)
        self._old_positions = range(self._old_positions.stop, next(self._positions))
