"""Schedules the handlers of one `run`, for the async and the blocking receiver.

A worker, which is a task or a thread, asks for `next_call`, calls the handler, and reports the
outcome. One timer in the client's event loop renews messages and finds the overdue calls, so a
message costs no timer of its own.

While no handler can work, the receive loop is suspended, and the receiver holds no unstarted
messages. That happens in the pause after a `Requeue`, and while every slot has an overdue call.
Other receivers can then take the messages, none of them times out here, and they come back in the
queue's order. Only transient requests stay, since they can't be requeued.

A `Settler` decides how each call's message is settled, and the scheduler applies that.
`keyed` extends this scheduler for `run(key=...)`.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import sys
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Final

from ciphermq._common import clock
from ciphermq._common.background import surviving
from ciphermq._common.telemetry import get_logger
from ciphermq.client import tracing
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.handling import HandlerFailure
from ciphermq.client.receiving.calls.settler import Settler
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receive_loop import RETRY_INTERVAL, ReceiveLoop
from ciphermq.client.receiving.remote_inbox import RemoteInbox
from ciphermq.client.receiving.settlements import Disposition, Settlement

_log = get_logger("client")

_CANCELLATION_GRACE: Final = 0.25
"""Seconds for a cancelled handler to end before its slot counts as hung. A suspension requeues all
prefetched messages."""

_TIMER_MARGIN: Final = 0.25
"""Seconds by which the timer may be late before the event loop counts as blocked."""

_PAUSE_AFTER_BUG: Final = 1.0


class HandlerCall:
    """One call of a handler. It keeps its slot until the handler returns, however late."""

    overdue = False
    """It has outlasted the handler timeout, or without one the queue's ack timeout."""
    timed_out = False
    """It has outlasted the handler timeout, so that its outcome doesn't count."""
    logged = False
    """The log says that it has outlasted its timeout."""
    has_waited = False
    """It has let the event loop run. Set by an async worker."""
    redeliveries: tuple[Message, ...] = ()
    """Later deliveries of its message, which wait for its outcome."""
    on_timeout: Callable[[], object] | None = None
    """Set by the worker, and called in the client's event loop."""

    def __init__(self, message: Message, key: Hashable, context: contextvars.Context) -> None:
        self.message = message
        self.key = key
        self.context = context
        """The context variables of this call alone."""
        if tracing.API in sys.modules:
            context.run(tracing.continue_trace, message.headers)
        self.began = self.ended = clock.source.monotonic()


class HandlerScheduler:
    """Decides which message a handler gets, and how long it may take."""

    def __init__(
        self, loop: ReceiveLoop, settler: Settler, concurrency: int, timeout: float | None
    ) -> None:
        """Made by the caller of `run`. `timeout`: its `handler_timeout`."""
        self._context = contextvars.copy_context()
        self._loop = loop
        self._settler = settler
        self._source = loop.source
        self._buffer = loop.buffer
        self._concurrency = concurrency
        self._timeout = timeout
        self._calls: dict[Hashable, HandlerCall] = {}
        self._backoff = Backoff(handling.REQUEUE_PAUSE_INITIAL, handling.REQUEUE_PAUSE_MAX)
        self._paused_until = 0.0
        self._grace_until = 0.0
        self._timer: asyncio.Handle | None = None
        """None before `start` and after `close`."""
        self._on_finished: Callable[[HandlerCall], None] | None = None
        """Tells a subclass that a call has ended and its message is settled."""

    @property
    def all_hung(self) -> bool:
        """Whether every slot has an overdue call. Any thread may ask."""
        return sum(call.overdue for call in list(self._calls.values())) == self._concurrency

    def log_overdue(self) -> float:
        """Log the calls that the timer misses in a blocked event loop, and return the seconds in
        which there can be no others. Any thread may call this."""
        now = clock.source.monotonic()
        late, delay = now - _TIMER_MARGIN, self._timeout or 0.0
        with self._buffer.lock:
            for call in list(self._calls.values()):
                self._update_beginning(call, now)
                if (left := self._deadline(call) - late) >= 0:
                    delay = min(delay, left)
                elif not call.overdue:
                    self._log_once(call)
        return delay

    def _log_once(self, call: HandlerCall) -> None:
        if call.logged:
            return
        call.logged = True
        if self._timeout is not None:
            _log.warning(
                "a handler has outlasted its timeout, and a blocked event loop can't cancel it",
                **handling.names_of(call.message),
                handler_timeout=self._timeout,
            )
        else:
            _log.warning(
                "a handler has outlasted its queue's ack timeout: give `run` a `handler_timeout`",
                **handling.names_of(call.message),
                ack_timeout=self._source.feed.ack_timeout,
            )

    # --- in the workers -------------------------------------------------------------------------

    def next_call(self) -> HandlerCall | None:
        """The next call to make; None if there is none now. A thread holds the buffer's lock."""
        if self._loop.suspended or self._source.stopping or self._buffer.over:
            return None
        while (message := self._buffer.next_uncounted()) is not None:
            origin = message.origin
            # This is `identity_of`, without the cost of a call.
            key = origin.sender, origin.batch_id, origin.digest, message.index
            if (call := self._calls.get(key)) is None:
                call = self._calls[key] = HandlerCall(message, key, self._context.copy())
                self._buffer.count(1)
                return call
            if call.timed_out:  # it may never return, and another receiver can do the work
                message.release(handling.REQUEUE_PAUSE_INITIAL)
            else:
                call.redeliveries += (message,)
        return None

    def returned(self, call: HandlerCall, result: object) -> None:
        """The handler has returned. Raises `UsageError` if `result` is work that has not run."""
        settlement = self._settler.returned(call.message, result)
        with self._buffer.lock:
            if self._end(call):
                self._backoff.attempts = 0
                _settle(call, settlement)
            if self._on_finished is not None:
                self._on_finished(call)

    def diagnosis(
        self, call: HandlerCall, error: BaseException
    ) -> Callable[[], HandlerFailure] | None:
        """The handler has raised `error`. If only the database can tell what that means, return a
        blocking function that asks it. The worker passes its result to `raised`."""
        with self._buffer.lock:
            inbox = self._buffer.inbox
            certain = call.timed_out or handling.failure_of(error) <= HandlerFailure.OUTAGE
            if certain or not isinstance(inbox, RemoteInbox):
                return None
            call.began = math.inf  # the handler has ended, and can't time out any more
        return partial(handling.ask_database, inbox, error, call.message)

    def raised(
        self, call: HandlerCall, error: BaseException, failure: HandlerFailure | None
    ) -> None:
        """The handler has raised `error`, which is raised again if it ends the receiver."""
        failure = failure or handling.failure_of(error)
        with self._buffer.lock:
            if self._end(call):
                if failure is HandlerFailure.ALREADY_DONE:
                    self._backoff.attempts = 0
                if (settlement := self._settler.raised(call.message, error, failure)) is not None:
                    _settle(call, settlement)
                else:
                    self._pause(call.message, error)
                    _settle_redeliveries(call, done=False)
            if self._on_finished is not None:
                self._on_finished(call)

    def _end(self, call: HandlerCall) -> bool:
        """Free the call's slot, and return whether its outcome counts."""
        del self._calls[call.key]
        now = call.ended = clock.source.monotonic()
        if call.overdue:
            self._call_soon(self._check)
            if call.timed_out:
                call.message.nack()  # only a message that an Inbox stores is still unsettled
                return False
        elif (
            now - call.began > self._source.feed.ack_timeout
            and self._timeout is None
            and now > self._deadline(call)
        ):
            self._log_once(call)  # it has blocked the event loop, and so the timer
        return True

    def _pause(self, message: Message, error: BaseException) -> None:
        if self._loop.suspended or self._source.stopping:
            message.release()
        else:
            self._buffer.put_back(message)
        self._loop.suspended = True
        self._begin_pause(error)

    def _begin_pause(self, error: BaseException) -> None:
        now = clock.source.monotonic()
        if now >= self._paused_until:  # otherwise this handler began before the pause
            pause = self._backoff.next()
            if not self._source.feed.counts_every_nack:
                pause = min(pause, self._settler.longest_pause())
            self._paused_until = now + pause
            self._settler.paused(self._paused_until)
            _log.warning("handlers can't work now", reason=str(error), pause=round(pause, 1))
        self._call_soon(self._check)

    def _call_soon(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # a hung thread has outlived its client
            self._source.loop.call_soon_threadsafe(function)

    # --- in the client's event loop -------------------------------------------------------------

    def start(self) -> None:
        """Begin to watch the calls."""
        self._source.feed.on_consuming = self._check  # the queue's ack timeout is known then
        self._timer = self._source.loop.call_soon(self._check)

    def close(self) -> None:
        """Watch the calls no longer."""
        self._source.feed.on_consuming = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        if self._timer is None:
            return
        self._timer.cancel()
        delay = _PAUSE_AFTER_BUG
        with surviving(self._check):
            delay = self._renew_and_supervise()
        self._timer = self._source.loop.call_later(max(delay, RETRY_INTERVAL), self._check)

    def _renew_and_supervise(self) -> float:
        if self._renews():
            self._source.renew_in_time()
        if not self._buffer.lock.acquire(blocking=False):
            return 0.0
        try:
            return self._supervise(clock.source.monotonic())
        finally:
            self._buffer.lock.release()

    def _renews(self) -> bool:
        """Whether to renew. A renewal counts for all unacked messages, so it must not keep a
        handler's message from an ack timeout that applies to it."""
        calls = list(self._calls.values())
        working = [call for call in calls if not call.overdue]
        if working and self._timeout is not None:
            return True
        return all(call.message.settled for call in working or calls)

    def _supervise(self, now: float) -> float:
        """Do what is due, and return the seconds until the next check."""
        # A call that begins after this check is not overdue before the next one.
        delay = min(self._source.renewal / 2, self._timeout or math.inf)
        for call in list(self._calls.values()):
            if call.overdue:
                continue
            self._update_beginning(call, now)
            if (left := self._deadline(call) - now) > 0:
                delay = min(delay, left)
            else:
                self._note_overdue(call)
                if call.timed_out and call.on_timeout is not None:
                    self._grace_until = now + _CANCELLATION_GRACE
        hung = self._source.feed.hung = now >= self._grace_until and self.all_hung
        if now < self._grace_until:
            delay = min(delay, self._grace_until - now)
        elif hung:
            self._loop.suspended = True
        if not self._loop.suspended or self._source.stopping:
            return delay
        if not self._loop.requeue_unstarted().done():
            return 0.0
        if now < self._paused_until:
            return min(delay, self._paused_until - now)
        if not self.all_hung:
            self._loop.resume()
        return delay

    def _update_beginning(self, call: HandlerCall, now: float) -> None:
        """Restart the timeout of a call that has waited for a connection or for a debugger."""
        beginning = min(self._settler.beginning(call.message), now)
        if beginning > call.began:
            call.began = beginning

    def _deadline(self, call: HandlerCall) -> float:
        if self._timeout is not None:
            return call.began + self._timeout
        return max(call.began, self._source.extended_at) + self._source.feed.ack_timeout

    def _note_overdue(self, call: HandlerCall) -> None:
        call.overdue = True
        if self._timeout is None:
            self._log_once(call)
            return
        call.timed_out = True
        self._settler.log_timeout(call.message, self._timeout)
        inbox = self._buffer.inbox
        tried = self._settler.timed_out(call.message).action is Disposition.NACK
        for message in (call.message, *call.redeliveries):
            message.settling.timed_out |= message.bits
            # Such an Inbox counts attempts in its database, which the handler may be using.
            if inbox is None or not inbox.store_payloads or message is not call.message:
                message.settling.take_away(message.bits, tried=tried)
        if call.on_timeout is not None:
            call.on_timeout()


def _settle(call: HandlerCall, settlement: Settlement) -> None:
    settling, bits = call.message.settling, call.message.bits
    settlement.apply(settling, bits)
    if call.redeliveries:
        is_ack = settlement.action is Disposition.ACK
        _settle_redeliveries(call, done=is_ack and not settling.nacked & bits)


def _settle_redeliveries(call: HandlerCall, *, done: bool) -> None:
    for message in call.redeliveries:
        if done:
            message.ack()
        else:
            message.release()
