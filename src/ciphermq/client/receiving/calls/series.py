"""Owns each *series*: a head that has committed, and the followers that are handled after it.

`protocol.followers` defines heads and followers. A series has three states::

    the head commits -> READY <-> RUNNING
                          |          |
                          +-> ENDED <+

Only a follower's own commit leads from `RUNNING` back to `READY`, and that keeps the order. Any
other outcome ends the series, even a duplicate, and the remaining followers are forgotten. The
sender releases each of them in its turn, so only a head is ever retried or becomes a dead letter.

The head stays unacked and gets no receipt until the series ends. So the sender releases nothing
meanwhile, and after a crash the broker redelivers the head, whose duplicate earns the receipt.

A series that never ended would block its key. So the table doesn't depend on hearing of every
outcome: `supervise` ends each series that can't show a running call or a recent commit.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from typing import Final

from msgspec.structs import replace

from ciphermq._common import clock
from ciphermq.client.receiving.acks import BatchAcks, Follower
from ciphermq.client.receiving.calls.call import CallTable, HandlerCall
from ciphermq.client.receiving.calls.timer import CheckTimer
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receive_loop import ReceiveLoop
from ciphermq.client.receiving.runs import followers_of
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.protocol import ids
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.followers import MAX_FOLLOWERS

SERIES_TIME: Final = 2.0  # limit
"""For how long a service's worker starts the followers of one message with an ordering key. The
time is short because followers go ahead of the other messages in the worker.
"""

_PLANNED_SHARE: Final = 0.25
"""The fraction of `SERIES_TIME` that a series is planned to take."""
_GROWTH: Final = 4
_SMOOTHING: Final = 0.25
"""The weight of the latest call in the average time of a call."""


class SeriesState(enum.Enum):
    """How far a series has got."""

    READY = enum.auto()
    """The latest message has committed, and the next follower waits for a worker."""
    RUNNING = enum.auto()
    """A follower's call has begun."""
    ENDED = enum.auto()
    """The head has its receipt and its ack, and no further follower starts."""


class Series:
    """A head and its followers. It is the followers' `DeliveryHolder`, in place of the broker."""

    def __init__(self, head: HandlerCall, followers: list[Follower]) -> None:
        self.state = SeriesState.READY
        self.head = head.message.settling
        self.remaining = deque(followers)
        self.call = head
        """The latest call that has begun."""
        self.commits = 1
        # The followers' records were read when the head's call began. If the head is cancelled
        # during a long call, a follower may be rejected meanwhile. So that call's time counts too.
        # Until the deadline, a rejected follower can still run here and commit, in order and only
        # once. Reading each follower's records again would cost a round trip, and would still
        # miss a rejection that comes just after the read.
        self.deadline = head.began + SERIES_TIME

    @property
    def lost(self) -> bool:
        """See `DeliveryHolder.lost`. Once the series has ended, the sender sends the rest again."""
        return self.state is SeriesState.ENDED or self.head.delivery.lost

    def _ignore(self, bits: Bitmap, *_: object, **__: object) -> None:
        """Do nothing, because the broker has no follower that could be settled."""

    ack = nack = requeue_later = release = note_waiting = _ignore


class FollowerDemand:
    """Decides how many followers a receiver asks for. An unused follower costs the sender work, and
    makes a cancellation uncertain. So the number begins small, and grows while series are complete.
    """

    def __init__(self) -> None:
        self._earned = _GROWTH
        self._seconds_each = 0.0

    @property
    def wanted(self) -> int:
        """How many followers the next receipt asks for."""
        planned = _PLANNED_SHARE * SERIES_TIME
        if self._seconds_each * self._earned <= planned:
            return self._earned
        return int(planned / self._seconds_each)

    def note_call(self, seconds: float) -> None:
        """Note how long a call for a message with an ordering key has taken."""
        average = self._seconds_each or seconds
        self._seconds_each = average + _SMOOTHING * (seconds - average)

    def note_series(self, commits: int, *, is_complete: bool) -> None:
        """Note how many messages a series has committed, and whether it has used all followers."""
        kept = self._earned if is_complete else self._earned // 2
        self._earned = min(max(kept, _GROWTH * commits), MAX_FOLLOWERS)


class SeriesTable:
    """The series of one receiver. The buffer's lock guards all state."""

    def __init__(self, loop: ReceiveLoop, calls: CallTable, timer: CheckTimer) -> None:
        self.ready: deque[Series] = deque()
        """The series in the state `READY`, oldest first."""
        self._running: dict[HandlerCall, Series] = {}
        self._demand = FollowerDemand()
        self._loop = loop
        self._calls = calls
        self._timer = timer

    # --- in the workers -------------------------------------------------------------------------

    def take(self) -> HandlerCall | None:
        """Create the call for a follower whose turn has come, or return None if there is none."""
        while self.ready:
            series = self.ready[0]
            messages, origin = series.remaining[0]
            key = origin.sender, origin.batch_id, origin.digest, 0
            # The sender may have sent the follower as a head already, and that copy may be running.
            if key in self._calls or not self._may_go_on(series):
                self._end(series)
                continue
            self.ready.popleft()
            series.remaining.popleft()
            message = Message(0, messages, origin, series.head.for_follower(origin, series))
            call = self._calls[key] = HandlerCall(message, key, self._calls.context.copy())
            series.state = SeriesState.RUNNING
            series.call = call
            self._running[call] = series
            return call
        return None

    def call_returned(self, call: HandlerCall, settlement: Settlement) -> bool:
        """Begin or continue a series if this call has committed its message.

        Returns whether the message is the head of a new series, which will settle the message.
        """
        message = call.message
        settling, origin = message.settling, message.origin
        if not (origin.receipts and origin.count == 1 and ids.is_keyed(origin.batch_id)):
            return False
        # A duplicate counts as committed too, but has been acked by now.
        if settlement.action is not Disposition.ACK or not settling.committed & settling.open:
            return False
        if call.shared is None:
            self._demand.note_call(call.ended - call.began)
        if (series := self._running.get(call)) is not None:
            message.ack()  # the follower's receipt must not come after the head's
            del self._running[call]
            series.commits += 1
            self._go_on(series)
            return False
        followers = followers_of(message.settling)
        if not followers or call.redeliveries:
            self._ask_for_followers(settling)
            return False
        self._go_on(Series(call, followers))
        self._timer.check_soon()
        return True

    def call_ended(self, call: HandlerCall) -> None:
        """End the series of a follower that `call_returned` has not counted as committed."""
        if (series := self._running.get(call)) is not None:
            self._end(series)

    def _ask_for_followers(self, head: BatchAcks) -> None:
        head.origin = replace(head.origin, followers_wanted=self._demand.wanted)

    def _go_on(self, series: Series) -> None:
        series.state = SeriesState.READY
        self.ready.append(series)
        if not series.remaining:
            self._end(series, is_complete=True)
        elif not self._may_go_on(series):
            self._end(series)

    def _may_go_on(self, series: Series) -> bool:
        is_late = clock.source.monotonic() > series.deadline
        return not (is_late or series.lost or self._loop.takes_nothing)

    def _end(self, series: Series, *, is_complete: bool = False) -> None:
        """Forget the remaining followers, and send the head's receipt and ack."""
        if series.state is SeriesState.READY:
            self.ready.remove(series)
        else:
            del self._running[series.call]
        series.state = SeriesState.ENDED
        series.remaining.clear()
        self._demand.note_series(series.commits, is_complete=is_complete)
        self._ask_for_followers(series.head)
        # This acks the head, which is committed. Unlike `ack`, it never waits for the Inbox.
        series.head.take_away(1, tried=False)
        del series.call  # break the reference cycle, which would keep the payloads alive

    # --- in the client's event loop -------------------------------------------------------------

    def supervise(self) -> float:
        """End the series that have stopped moving. Return the seconds until the next check."""
        for series in [each for each in self.ready if not self._may_go_on(each)]:
            self._end(series)
        for call, series in list(self._running.items()):
            if call.is_overdue or self._calls.get(call.key) is not call:
                self._end(series)
        return SERIES_TIME if self.ready or self._running else math.inf
