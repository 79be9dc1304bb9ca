"""Plans shared transactions, in which one worker handles several waiting messages (`batch`).

A shared transaction decides only one thing about a message: that it is done. A message that the
transaction has not committed returns to its place in the receiver. After a failure, each such
message gets a call of its own, whose outcome counts as usual.

Only first deliveries share a transaction. So after a crash or a timeout each message is handled
singly, and only the message at fault fails again.

A shared transaction locks the Inbox's entries of all its messages, so no other worker can take the
messages that wait behind a slow call. Shared transactions therefore begin small, and grow while
their calls are fast. They never wait for a message to arrive.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextvars import Context
from typing import Final

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.calls.call import CallState, HandlerCall
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receive_loop import ReceiveLoop

SHARED_TRANSACTION_TIME: Final = 0.1  # limit
"""For how long a shared transaction of a service's handler starts further calls. The time is short
because the transaction holds its locks and its messages until it commits.
"""

SHARED_TRANSACTION_PAUSE: Final = 30.0  # limit
"""How long a service's handler shares no transaction after a deadlock or a serialisation failure in
one. PostgreSQL takes a second to find each deadlock."""

_PAUSE_IN_TIMEOUTS: Final = 10

_UNMEASURED_CALL: Final = 0.1
"""How many seconds a handler call is assumed to take while there is no recent measurement. This
limits the number of messages in the first transaction of a backlog.
"""

_PLANNED_SHARE: Final = 0.8
"""The fraction of `SHARED_TRANSACTION_TIME` that a transaction is planned to fill. We plan for less
than the full time, because giving back messages that didn't fit costs an extra SQL statement.
"""

_SIZE_LIFETIME: Final = 1.0
"""Seconds for which a measured number of messages per transaction stays valid. After that,
transactions start small again, because the next backlog may have slower jobs.
"""

_SLOW_CALL: Final = 1.0
"""If a call with a transaction of its own takes longer than this many seconds, its handler is slow,
and not just its commit. Sharing a transaction would not help then, so it is not tried.
"""

_log = get_logger("client")


class SharedCall(HandlerCall):
    """A call that stands for a whole transaction which several messages share.

    Each message has its own `HandlerCall` in `members`. This call's `message` and timeout are those
    of the message that is being handled now.
    """

    handler_seconds = 0.0
    """The seconds that the handler has taken for the transaction's messages, not counting the last
    message.
    """
    failed = False
    """Whether the transaction has ended without a commit. The service sets this attribute."""
    needs_pause = False
    """Whether further shared transactions would probably fail too. The service sets this
    attribute."""

    def __init__(self, members: list[HandlerCall], context: Context, loop: ReceiveLoop) -> None:
        super().__init__(members[0].message, object(), context)
        self.members = members
        """The calls of the transaction's individual messages, except those that the scheduler has
        already ended.
        """
        self._messages = [each.message for each in members]
        self._loop = loop
        for member in members:
            member.state = CallState.MEMBER
            member.shared = self

    @property
    def messages(self) -> list[Message]:
        return self._messages

    def messages_in_time(self) -> Iterator[Message]:
        """Yield the transaction's messages one by one, and restart the timeout for each. Stop early
        if the transaction has used up its time, has timed out, or the receiver can't go on.
        """
        start = clock.source.monotonic()
        yield self.message
        for message in self.messages[1:]:
            now = clock.source.monotonic()
            self.handler_seconds = now - start
            if (
                self.handler_seconds > SHARED_TRANSACTION_TIME
                or message.settling.delivery.lost
                or self.state is CallState.TIMED_OUT
                or self._loop.takes_nothing
            ):
                return
            self.deadline.restart()
            self.message = message
            yield message


class SharedTransactionPlanner:
    """Decides how many messages share the next transaction. The buffer's lock guards its state."""

    def __init__(self, batch: int, timeout: float | None) -> None:
        self._largest_size = batch
        self._timeout = timeout
        self._first_size = min(math.ceil(SHARED_TRANSACTION_TIME / _UNMEASURED_CALL), batch)
        self._size = self._first_size
        """The current number of messages per transaction. It shrinks when calls are slow, so that
        idle workers can take the other messages.
        """
        self._measured_at = -math.inf
        self._paused_until = -math.inf
        self._retry_at = -math.inf
        """If calls were too slow to share a transaction, the time at which sharing is tried
        again.
        """

    def size_at(self, now: float) -> int:
        """Return the most messages for a transaction that begins now."""
        if now < self._paused_until:
            return 1
        if now > self._measured_at + _SIZE_LIFETIME:
            self._size = min(self._size, self._first_size)
        return self._size

    def single_call_returned(self, call: HandlerCall) -> None:
        """Note a call that had its own transaction. If the call was fast, let the next calls share
        a transaction.
        """
        start = call.deadline.start
        if start > call.ended:
            # The call never started: its message was requeued for another consumer while it waited.
            return
        took = call.ended - start
        # `took` includes the call's own commit, which a shared transaction would save. So if the
        # call was only somewhat slow, we still try a shared transaction now and then.
        may_retry = took < _SLOW_CALL and call.ended > self._retry_at
        if self._size < 2 and (took < SHARED_TRANSACTION_TIME or may_retry):
            self._size = 2
            self._measured_at = call.ended

    def shared_call_ended(self, call: SharedCall, unfinished: int) -> None:
        """Adapt the number of messages per transaction after a shared transaction has ended.
        `unfinished` is how many of its messages it has not committed.
        """
        self._measured_at = call.ended
        if call.needs_pause:
            self._paused_until = max(self._paused_until, call.ended + SHARED_TRANSACTION_PAUSE)
        if unfinished and not call.failed:
            self._size = len(call.members) - unfinished
            self._retry_at = call.ended + SHARED_TRANSACTION_PAUSE
        # After a timeout we can't measure, because `handler_seconds` leaves out the call that hung.
        elif not unfinished and not call.timed_out:
            self._size = max(self._size, self._fitting_size(call))

    def shared_call_timed_out(self, call: SharedCall) -> None:
        """Give each message its own transaction for a while, if sharing may have caused a timeout.

        Sharing causes a timeout when a handler opens a second database connection, and that
        connection waits for locks that an earlier call has taken in the shared transaction.
        """
        message = call.message
        if message is not call.messages[0] and not message.settling.committed & message.bits:
            pause = max(SHARED_TRANSACTION_PAUSE, _PAUSE_IN_TIMEOUTS * (self._timeout or 0))
            self._paused_until = clock.source.monotonic() + pause
            _log.warning(
                "a timeout pauses the handler's `batch`, so each message gets its own transaction "
                "for a while: check whether the handler opens a second database connection",
                queue=message.queue,
                pause=pause,
            )

    def _fitting_size(self, call: SharedCall) -> int:
        """Return how many messages fit into a transaction, if they are as fast as this call's."""
        seconds_each = call.handler_seconds / (len(call.messages) - 1)
        planned = _PLANNED_SHARE * SHARED_TRANSACTION_TIME
        if seconds_each * self._largest_size <= planned:
            return self._largest_size
        return 1 + int(planned / seconds_each)
