"""Schedules group commits: one slot gets several waiting messages, for one transaction.

A group decides nothing about a message except that it is done. What the group has not committed
returns to its place here, and after a failure gets a call of its own, which counts as usual.

Only first deliveries join a group. So after a crash or a timeout each message is handled singly,
and only the message at fault fails again.

A group's transaction locks the Inbox's entries of all its messages, so no other worker can take
those that wait behind a slow call. So groups begin small, and grow while their calls are fast.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from typing import Any, Final

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls.handling import HandlerFailure
from ciphermq.client.receiving.calls.scheduler import HandlerCall, HandlerScheduler
from ciphermq.client.receiving.inbox_base import is_first_delivery
from ciphermq.client.receiving.messages import Message

GROUP_COMMIT_TIME: Final = 0.1  # limit
"""How long a shared transaction of a service's handler begins further calls. Its locks and its
messages wait for its commit."""

GROUP_COMMIT_PAUSE: Final = 30.0  # limit
"""How long a service's handler shares no transaction after a deadlock or a serialisation failure in
one. PostgreSQL takes a second to find each deadlock."""

_PAUSE_IN_TIMEOUTS: Final = 10

_UNMEASURED_CALL: Final = 0.1
"""Seconds that a call is assumed to take at the start of a backlog."""

_PLANNED_SHARE: Final = 0.8
"""The part of `GROUP_COMMIT_TIME` that a group grows to. Returning a surplus costs a statement."""

_SIZE_LIFETIME: Final = 1.0
"""Seconds for which a measured size holds. The next backlog may have slower jobs."""

_SLOW_CALL: Final = 1.0
"""Seconds of a single call that a slow commit doesn't explain."""

_log = get_logger("client")

current: ContextVar[CallGroup | None] = ContextVar("ciphermq_call_group", default=None)
"""Tells the scheduler's handler that it is called for a group, with the first message."""


class CallGroup(HandlerCall):
    """The calls of one transaction. Its `message` and its timeout are those of the running call."""

    calls_took = 0.0
    """Seconds in its calls, except the last."""
    failed = False
    """Set by the handler: the transaction has not committed."""
    needs_pause = False
    """Set by the handler: further groups would probably fail too."""

    def __init__(
        self, members: list[HandlerCall], context: Context, is_ending: Callable[[], bool]
    ) -> None:
        super().__init__(members[0].message, object(), context)
        context.run(current.set, self)
        self.members = members
        """The calls that the scheduler has not ended."""
        self.messages = [each.message for each in members]
        self.first_began = self.began
        self._is_ending = is_ending
        for member in members:
            member.began = math.inf

    def calls(self) -> Iterator[Message]:
        """Yield each message whose call may begin, and restart the timeout for it."""
        start = clock.source.monotonic()
        yield self.message
        for message in self.messages[1:]:
            now = clock.source.monotonic()
            self.calls_took = now - start
            is_lost = message.settling.delivery.lost
            if (
                self.calls_took > GROUP_COMMIT_TIME
                or is_lost
                or self.timed_out
                or self._is_ending()
            ):
                return
            self.began, self.message = now, message
            yield message

    def fitting_calls(self, most: int) -> int:
        """How many calls as fast as these fit into a transaction, once all have been made."""
        each = self.calls_took / (len(self.messages) - 1)
        planned = _PLANNED_SHARE * GROUP_COMMIT_TIME
        return most if each * most <= planned else 1 + int(planned / each)


def may_join(message: Message) -> bool:
    """Whether a message may share its transaction."""
    return is_first_delivery(message.origin) and not message.settling.ungrouped & message.bits


class GroupingScheduler(HandlerScheduler):
    """Makes groups of up to `Settler.group_size` messages. It never waits for a message."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        fitting = math.ceil(GROUP_COMMIT_TIME / _UNMEASURED_CALL)
        self._first_size = min(fitting, self._settler.group_size)
        self._measured_at = -math.inf
        self._size = self._first_size
        """Shrinks for slow calls, whose group would keep messages from idle slots."""
        self._single_until = self._regroup_at = -math.inf
        self._buffer.open_together(self._settler.group_size)

    def next_call(self) -> HandlerCall | None:
        """See `HandlerScheduler.next_call`."""
        first = super().next_call()
        if first is None or first.began < self._single_until or not may_join(first.message):
            return first
        if first.began > self._measured_at + _SIZE_LIFETIME:
            self._size = min(self._size, self._first_size)
        if not (others := self._take_more(first, self._size - 1)):
            return first
        group = CallGroup([first, *others], self._context.copy(), self._is_ending)
        self._calls[group.key] = group
        return group

    def returned(self, call: HandlerCall, result: object) -> None:
        """See `HandlerScheduler.returned`."""
        if isinstance(call, CallGroup):
            self._end_group(call)
        else:
            super().returned(call, result)
            # A single call's time includes its commit, so slow calls get another group in time.
            took = call.ended - call.began
            may_retry = took < _SLOW_CALL and call.ended > self._regroup_at
            with self._buffer.lock:
                if self._size < 2 and (took < GROUP_COMMIT_TIME or may_retry):
                    self._size = 2
                    self._measured_at = call.ended

    def raised(
        self, call: HandlerCall, error: BaseException, failure: HandlerFailure | None
    ) -> None:
        """See `HandlerScheduler.raised`."""
        if isinstance(call, CallGroup):
            call.failed = True
            self._end_group(call)
        else:
            super().raised(call, error, failure)

    def _is_ending(self) -> bool:
        return self._loop.suspended or self._source.stopping

    def _take_more(self, first: HandlerCall, count: int) -> list[HandlerCall]:
        """Up to `count` calls that may follow `first` in its transaction."""
        calls: list[HandlerCall] = []
        while len(calls) < count and (call := super().next_call()) is not None:
            if not may_join(call.message):
                self._undo([call])
                break
            calls.append(call)
        return calls

    def _undo(self, calls: list[HandlerCall]) -> None:
        """Return the messages of these calls to the front, as if they had not been taken."""
        for call in calls:
            del self._calls[call.key]
        messages = [each for call in calls for each in (call.message, *call.redeliveries)]
        if self._is_ending():  # the buffer may have been requeued already
            for message in messages:
                message.release()
        else:
            self._buffer.unread(messages)
            self._call_soon(self._source.wake)

    def _end_group(self, group: CallGroup) -> None:
        with self._buffer.lock:
            self._end(group)
            self._measured_at = group.ended
            left = []
            for member in group.members:
                settling, bits = member.message.settling, member.message.bits
                if member.timed_out or settling.committed & bits:
                    super().returned(member, settlements.ACK)  # after a timeout, that doesn't count
                else:
                    settling.ungrouped |= bits if group.failed else 0
                    left.append(member)
            if group.needs_pause:
                self._single_until = max(self._single_until, group.ended + GROUP_COMMIT_PAUSE)
            if not left:
                if not group.timed_out:  # `calls_took` lacks the call that hung
                    self._size = max(self._size, group.fitting_calls(self._settler.group_size))
                return
            self._undo(left)
            if not group.failed:
                self._size = len(group.members) - len(left)
                self._regroup_at = group.ended + GROUP_COMMIT_PAUSE

    def _pause_after_timeout(self, group: CallGroup) -> None:
        """The sharing may be the cause: a call's second connection waits for an earlier's locks."""
        message = group.message
        if message is not group.messages[0] and not message.settling.committed & message.bits:
            pause = max(GROUP_COMMIT_PAUSE, _PAUSE_IN_TIMEOUTS * (self._timeout or 0))
            self._single_until = clock.source.monotonic() + pause
            _log.warning("a timeout pauses a handler's `batch`", queue=message.queue, pause=pause)

    def _note_overdue(self, call: HandlerCall) -> None:
        if isinstance(call, CallGroup):
            self._pause_after_timeout(call)
            for member in reversed(call.members):  # a key's retries are added at its front
                member.timed_out = True
                for message in (member.message, *member.redeliveries):
                    message.settling.timed_out |= message.bits
                    message.settling.take_away(message.bits, tried=False)
            running = call.message
            for member in call.members:
                if member.message is not running:  # its next delivery need not wait for that call
                    super().returned(member, settlements.release())
            call.members = [each for each in call.members if each.message is running]
        super()._note_overdue(call)

    def _end(self, call: HandlerCall) -> bool:
        return super()._end(call) and not call.timed_out  # only the group itself is `overdue`
