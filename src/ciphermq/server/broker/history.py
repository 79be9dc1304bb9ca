"""The counts that the broker keeps for each message of an entry: attempts, deliveries, crashes."""

from __future__ import annotations

from typing import Final

import msgspec

from ciphermq.protocol.bitmap import Levels
from ciphermq.protocol.topology import DeadInfo

CRASHES_BEFORE_ISOLATION: Final = 3  # limit
"""A message is suspected of crashing its consumers once it was unacked during this many consumer
crashes. It is then delivered in isolation. The limit is above one, because restarts and bad
networks look like crashes too.
"""


class DeliveryHistory(msgspec.Struct, gc=False, eq=False, weakref=False):
    """An entry's delivery counts, delay and dead-letter state. Most entries need no history."""

    placed_ms: int = 0
    """When the entry came into its queue, or 0 if that was when its batch was published."""
    dead: DeadInfo | None = None
    attempts: Levels = msgspec.field(default_factory=dict)
    """For each message, how often a delivery has failed."""
    deliveries: Levels = msgspec.field(default_factory=dict)
    """For each message, how often it was delivered and requeued, even if that did not count as a
    failed attempt.
    """
    crashes: Levels | None = None
    """For each message, how often a consumer crashed or timed out while the message was unacked."""
    due_ms: int = 0
    """When the entry's messages may first be delivered, or 0 if they are due already."""
    was_due_ms: int = 0
    """When the entry's delay or last long pause ended, or 0. This is not stored in the journal."""
    backs_off: bool = False
    """Whether `due_ms` marks the end of a back-off before a retry. Otherwise it marks the end of a
    delay that the sender chose.

    Back-offs use `due_ms` in a cluster, because a cluster retries a batch by publishing it again
    with a due time.
    """

    @property
    def levels(self) -> tuple[Levels, ...]:
        """The per-message counts of attempts, deliveries and crashes."""
        return self.attempts, self.deliveries, self.crashes or {}
