"""Counts a consumer's crash even if a new consumer replaces it before the crash is noticed.

The broker normally counts a crash for the messages that are unacked when a connection is lost. But
a process that dies with its machine or its container leaves a half-open connection. A new process
with the same consumer name takes over the unacked messages long before a heartbeat fails. So by the
time the old connection is found to be lost, it has nothing unacked. This module remembers those
messages until then. Otherwise a poison message would crash such consumers for ever.

A consumer that is replaced during a deployment closes its connection properly, so no crash is
counted.
"""

from __future__ import annotations

from typing import NamedTuple

from ciphermq.protocol import bitmap
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.server.broker.dead_letters import DeadLetters
from ciphermq.server.broker.history import CRASHES_BEFORE_ISOLATION
from ciphermq.server.broker.queues import Consumer, QueueEntry
from ciphermq.server.broker.records import RecordKind
from ciphermq.server.broker.recovery import crash_record
from ciphermq.server.broker.state import BrokerState


class _TakenOver(NamedTuple):
    entry: QueueEntry
    bits: Bitmap
    was_isolated: bool
    """Whether the delivery was a single message that is suspected of crashing consumers."""


def _merged(earlier: list[_TakenOver], new: list[_TakenOver]) -> list[_TakenOver]:
    """Merge two lists of deliveries that new consumers have taken over from one connection.

    Settled messages are left out, because a connection may last for months and the list must not
    keep growing. Duplicates are left out, so that losing the connection counts as only one crash
    for each message.
    """
    again: dict[int, Bitmap] = {}
    for entry, bits, _ in new:
        again[id(entry)] = again.get(id(entry), 0) | bits
    return new + [
        each._replace(bits=left)
        for each in earlier
        if (left := each.bits & each.entry.live & ~again.get(id(each.entry), 0))
    ]


class SupersededConsumers:
    """Remembers the unacked deliveries of each replaced consumer until its connection ends."""

    def __init__(self, state: BrokerState, dead_letters: DeadLetters) -> None:
        self._state = state
        self._dead_letters = dead_letters
        self._taken_over: dict[int, list[_TakenOver]] = {}
        """For each connection (by `id`), the deliveries that its superseded consumers had
        unacked.
        """

    def note(self, consumer: Consumer, now: int) -> None:
        """Remember a consumer's unacked deliveries, because another receiver is replacing it."""
        deliveries, taken_over = self._state.deliveries, []
        for held in deliveries.blamed(consumer.sink.owner):
            if held.consumer is not consumer:
                continue
            entry, bits = held.entry, held.bits & ~held.blameless
            was_isolated = held.candidates and bits.bit_count() == 1
            crashes = max(bitmap.by_level(entry.crashes, bits)) + 1
            if was_isolated and crashes >= CRASHES_BEFORE_ISOLATION + entry.queue.spec.max_tries:
                # This message has reached the limit on consumer crashes, so dead-letter it now. If
                # we waited until the old connection is seen to be lost, the message would already
                # be with the next consumer.
                deliveries.take_back(held, bits)
                detail = f"{crashes} consumers were lost with it unacked, the last with it alone"
                self._dead_letters.dead_letter(entry, bits, "consumer-lost", detail, now)
            else:
                taken_over.append(_TakenOver(entry, bits, was_isolated))
        if taken_over:
            owner = id(consumer.sink.owner)
            self._taken_over[owner] = _merged(self._taken_over.get(owner, []), taken_over)

    def ended(self, owner: object, *, lost: bool) -> None:
        """Note that a connection has ended.

        If the connection broke (`lost`), count a consumer crash for each message that its consumers
        had unacked when they were replaced.
        """
        taken_over = self._taken_over.pop(id(owner), [])
        for entry, bits, was_isolated in taken_over if lost else ():
            for before, those in bitmap.by_level(entry.crashes, bits & entry.live).items():
                # Several consumers in a row may have crashed with this message before the broker
                # notices any of the lost connections. Counting all of those crashes could bring a
                # harmless message close to being dead-lettered. So stop counting once the count is
                # above `CRASHES_BEFORE_ISOLATION`, which is enough to have the message delivered
                # alone. A crash always counts if the message was the only one in its delivery and
                # already a suspect (`was_isolated`).
                if was_isolated or before <= CRASHES_BEFORE_ISOLATION:
                    if self._state.observer is not None:
                        self._state.observer.keep(entry.batch)
                    entry.set_crashes(those, before + 1)
                    self._state.append(RecordKind.ATTEMPT, crash_record(entry, those, before + 1))
