"""What the broker counts for single messages of an entry: attempts, deliveries and crashes."""

from __future__ import annotations

from typing import Final

import msgspec

from ciphermq.protocol.bitmap import Levels
from ciphermq.protocol.topology import DeadInfo

CRASHES_BEFORE_ISOLATION: Final = 3  # limit
"""Consumers that may be lost with a message before it is delivered apart from others. Restarts and
bad networks lose some, too."""


class DeliveryHistory(msgspec.Struct, gc=False, eq=False, weakref=False):
    """Delivery counts and dead-letter state of an entry. Entries that need neither have none."""

    placed_ms: int = 0
    """When it came into this queue; 0: when its batch was published."""
    dead: DeadInfo | None = None
    attempts: Levels = msgspec.field(default_factory=dict)
    """How often a delivery of its messages failed."""
    deliveries: Levels = msgspec.field(default_factory=dict)
    """How often its messages were delivered and came back, whether or not that counted as a try."""
    crashes: Levels | None = None
    """How often its messages' consumers were lost or timed out."""
    due_ms: int = 0
    """When its messages may first be delivered; 0: they may be already."""

    @property
    def levels(self) -> tuple[Levels, ...]:
        """All that is counted for single messages."""
        return self.attempts, self.deliveries, self.crashes or {}
