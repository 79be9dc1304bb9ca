"""What the broker counts for single messages of an entry: attempts, deliveries and crashes."""

from __future__ import annotations

from typing import Final

import msgspec

from ciphermq.protocol.bitmap import Levels
from ciphermq.protocol.topology import DeadInfo

CRASHES_BEFORE_ISOLATION: Final = 3  # limit
"""Consumer crashes after which a message is a poison-message candidate, and is delivered in
isolation. Restarts and bad networks look like crashes, too."""


class DeliveryHistory(msgspec.Struct, gc=False, eq=False, weakref=False):
    """Delivery counts and dead-letter state of an entry. Entries that need neither have none."""

    placed_ms: int = 0
    """When it came into this queue; 0: when its batch was published."""
    dead: DeadInfo | None = None
    attempts: Levels = msgspec.field(default_factory=dict)
    """How often a delivery of its messages failed."""
    deliveries: Levels = msgspec.field(default_factory=dict)
    """How often its messages were delivered and requeued, whether or not an attempt counted."""
    crashes: Levels | None = None
    """How often a consumer crashed or timed out while it had its messages unacked."""
    due_ms: int = 0
    """When its messages may first be delivered; 0: they may be already."""
    was_due_ms: int = 0
    """When its delay ended; 0: it had none. This is not stored."""
    backs_off: bool = False
    """Whether `due_ms` ends the back-off of a batch that a cluster has published again."""

    @property
    def levels(self) -> tuple[Levels, ...]:
        """All that is counted for single messages."""
        return self.attempts, self.deliveries, self.crashes or {}
