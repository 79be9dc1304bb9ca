"""Picks the message for the next handler call. This module has the interface `MessagePicker`, and
its implementation for a `run` without `key`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.call import CallTable, HandlerCall
from ciphermq.client.receiving.calls.timer import CheckTimer
from ciphermq.client.receiving.inbox_base import is_first_delivery
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receive_loop import ReceiveLoop


def may_share(message: Message) -> bool:
    """Return whether a message may share its transaction with other messages."""
    is_new = is_first_delivery(message.origin) and not message.origin.may_be_cancelled
    return is_new and not message.settling.unshared & message.bits


class MessagePicker(Protocol):
    """Decides in which order messages are handled, and where a message waits until then.

    Workers call the first five methods. A worker that is a thread holds the buffer's lock while it
    does so. The client's event loop calls the other methods.
    """

    def take(self) -> HandlerCall | None:
        """Create the call for the next message, add it to the `CallTable` and return it. Return
        None if no message is ready.
        """

    def take_more(self, first: HandlerCall, count: int) -> list[HandlerCall]:
        """Take up to `count` further calls that may follow `first` in a shared transaction."""

    def put_back(self, calls: list[HandlerCall]) -> None:
        """Remove calls from the table, and return their messages to their former places."""

    def hold_during_pause(self, message: Message) -> None:
        """Keep a message's place in the order while all handlers pause, after its handler has
        raised `Requeue` or met an outage.
        """

    def finished(self, call: HandlerCall) -> None:
        """Note that a call has ended, and that its message is settled."""

    def start(self) -> None:
        """Prepare for the first delivery."""

    def close(self) -> None:
        """Cancel all background work."""

    def may_renew(self) -> bool:
        """Return whether to renew the ack deadline of the unacked messages now. A renewal applies
        to all of them, so it would also keep the message of a hung handler from timing out.
        """

    def supervise(self, now: float, supervise_calls: Callable[[float], float]) -> float:
        """Call `supervise_calls`, and do the picker's own timed work around that. Return the
        seconds until the next check."""


class QueueOrder:
    """A `MessagePicker` that takes the messages in the order of their delivery."""

    def __init__(
        self, loop: ReceiveLoop, calls: CallTable, timer: CheckTimer, *, has_timeout: bool
    ) -> None:
        self._loop = loop
        self._source = loop.source
        self._buffer = loop.buffer
        self._calls = calls
        self._timer = timer
        self._has_timeout = has_timeout

    def take(self) -> HandlerCall | None:
        if self._loop.suspended or self._source.stopping or self._buffer.over:
            return None
        if self._loop.unreported and not self._buffer.unadmitted:
            self._loop.report_read()
        calls = self._calls
        while (message := self._buffer.next_uncounted()) is not None:
            origin = message.origin
            # This is `identity_of`, inlined to save a function call.
            key = origin.sender, origin.batch_id, origin.digest, message.index
            earlier = calls.get(key)
            if earlier is None:
                call = calls[key] = HandlerCall(message, key, calls.context.copy())
                self._buffer.count(1)
                return call
            # An earlier call for this same message is still running. If that call has timed out, it
            # may never return, so we let another receiver take the message.
            if earlier.timed_out:
                message.release(handling.REQUEUE_PAUSE_INITIAL)
            else:
                earlier.redeliveries += (message,)
        return None

    def take_more(self, first: HandlerCall, count: int) -> list[HandlerCall]:
        taken: list[HandlerCall] = []
        while len(taken) < count and (call := self.take()) is not None:
            if not may_share(call.message):
                self.put_back([call])
                break
            taken.append(call)
        return taken

    def put_back(self, calls: list[HandlerCall]) -> None:
        for call in calls:
            del self._calls[call.key]
        messages = [each for call in calls for each in (call.message, *call.redeliveries)]
        # A receiver that is suspended or stopping may already have requeued the messages in its
        # buffer. Messages that we put back into the buffer now would be stuck, so we release them
        # to the broker instead.
        if self._loop.takes_nothing:
            for message in messages:
                message.release()
        else:
            self._buffer.unread(messages)
            self._timer.call_soon(self._source.wake)

    def hold_during_pause(self, message: Message) -> None:
        if self._loop.takes_nothing:
            message.release()
        else:
            self._buffer.put_back(message)
        self._loop.suspended = True

    def finished(self, call: HandlerCall) -> None:
        """Do nothing: no message waits for the end of a call."""

    def start(self) -> None:
        """Do nothing: the usual prefetch suits this order."""

    def close(self) -> None:
        """Do nothing: this picker has no background work."""

    def may_renew(self) -> bool:
        calls = self._calls.snapshot()
        working = [call for call in calls if not call.is_overdue]
        if working and self._has_timeout:
            return True
        return all(call.message.settled for call in working or calls)

    def supervise(self, now: float, supervise_calls: Callable[[float], float]) -> float:
        return supervise_calls(now)
