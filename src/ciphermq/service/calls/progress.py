"""Keeps a message that is paused, or that a worker has had for long, from being taken for lost.

Two parties look for lost messages. A sender resends a message that lacks its receipt, so it gets
pause notices. And the receiver reports sequence numbers that are never settled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ciphermq._common import clock
from ciphermq.client.receiving.acks import BatchAcks, DeliveryInfo
from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.client.receiving.calls.scheduler import HandlerScheduler
from ciphermq.client.receiving.calls.series import Series
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Disposition, Settlement

SERVICE_SLOW_CALL: Final = 2.0  # limit
"""How long a call runs before the service tells the sender that the message is being handled."""

_RENEWAL: Final = 20.0
"""Seconds between two notices for a running call. That is a third of the default `resend_after`."""
_LONGEST_RENEWAL: Final = 600.0
"""The most seconds between two notices for a message that waits in the worker. Thousands can wait
behind a paused message with their `key`, so the interval grows with the wait.
"""
_MARGIN: Final = 2
"""A notice is valid for this many of its intervals, so that its successor may be late."""


class ProgressReports:
    """Reports the unfinished messages of one receiver. A quick call causes no report."""

    def __init__(self, scheduler: HandlerScheduler, notify: Callable[..., None]) -> None:
        """Create the reporter. `notify` is `ReceiptSender.note_pause`."""
        self._calls = scheduler.calls
        self._in_flight = scheduler.in_flight
        self._gaps = scheduler.gaps
        self._notify = notify
        self._running: dict[HandlerCall, float] = {}
        """When each running call gets its next notice."""
        self._waiting: dict[BatchAcks, tuple[float, float]] = {}
        """When each unsettled batch was first seen, and when it gets its next notice."""
        self._check_waiting_at = 0.0

    # --- in any thread --------------------------------------------------------------------------

    def settled(self, message: Message, settlement: Settlement) -> Settlement:
        """Return a call's settlement. If it is a pause, tell the message's sender."""
        if settlement.action is Disposition.RELEASE:
            origin = message.origin
            self._notify(origin, settlement.delay or 0, reached_ms=origin.created_ms)
        return settlement

    def handler_paused(self, message: Message) -> None:
        """Report that the handler has raised `Requeue`, so that the whole queue waits."""
        self._notify(message.origin, handling.REQUEUE_PAUSE_MAX, is_busy=True)
        if self._gaps is not None:
            self._gaps.stop_timeout(_MARGIN * handling.REQUEUE_PAUSE_MAX)

    # --- in the event loop ----------------------------------------------------------------------

    def report_slow(self, slots: int) -> None:
        """Send the notices that are due. `slots` is how many calls can run at a time."""
        now = clock.source.monotonic()
        self._report_running(now, slots)
        if now >= self._check_waiting_at:
            self._check_waiting_at = now + _RENEWAL / 2
            self._report_waiting(now)

    def _report_running(self, now: float, slots: int) -> None:
        calls = [each for each in self._calls.snapshot() if each.is_working]
        self._running = {
            call: self._running.get(call, min(call.deadline.start, now) + SERVICE_SLOW_CALL)
            for call in calls
        }
        gaps = self._gaps
        for call in calls:
            if now >= self._running[call]:
                self._running[call] = now + _RENEWAL
                origin = call.message.origin
                self._notify(
                    _awaited(call.message), _MARGIN * _RENEWAL, is_busy=len(calls) >= slots
                )
                if gaps is not None and now - call.began > gaps.timeout / 4:
                    gaps.returning(origin, call.message.bits, lambda: None, block=False)

    def _report_waiting(self, now: float) -> None:
        new = (now, now + _RENEWAL)
        self._waiting = {each: self._waiting.get(each, new) for each in self._in_flight()}
        for batch, (since, due) in self._waiting.items():
            if now >= due:
                interval = min(now - since, _LONGEST_RENEWAL)
                self._waiting[batch] = since, now + interval
                self._notify(batch.origin, _MARGIN * interval)


def _awaited(message: Message) -> DeliveryInfo:
    """Return the message whose receipt the sender awaits meanwhile: a follower's is its head."""
    series = message.settling.delivery
    return series.head.origin if isinstance(series, Series) and not series.lost else message.origin
