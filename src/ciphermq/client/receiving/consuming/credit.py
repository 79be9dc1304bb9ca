"""Decides how much credit a consumer gives the broker: how many more messages it may deliver.

Credit counts messages, but memory counts bytes, and a message may have one byte or a million. So a
receiver begins with little credit, and measures the messages that arrive. From then on it allows as
many unacked or requested messages as fit its budget of bytes, but no more than its prefetch.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common import limits
from ciphermq.errors import RemoteProtocolError

FIRST_CREDIT: Final = 64  # limit
"""How many messages a receiver asks for before it knows their size. Even at the largest size,
that many messages take only 64 MiB.
"""


_SMOOTHING: float = 7 / 8
"""The weight of the old value in the moving average of message sizes. With this weight, a few
batches are enough to adapt.
"""
_EARLY_TOP_UP_BYTES: Final = limits.SEND_BATCH // 2
"""Ask the broker for more messages early if they would take at least this many bytes, since one
more frame then costs little in comparison.

The default prefetch of 4,096 messages holds only four full batches of 1,024. A receiver that
asked for more only after finishing three of them would sit idle until the next batch arrived.
"""


class CreditWindow:
    """Tracks one consumer's credit: how many more messages the broker may deliver to it."""

    def __init__(self, prefetch: int, budget: int = limits.PREFETCH_BYTES) -> None:
        """Allow at most `prefetch` messages, and about `budget` bytes, to be unacked."""
        self._prefetch = prefetch
        self._step = prefetch
        """The initial prefetch. We allow the broker more messages (give it credit) in steps of
        about half this value. If the prefetch is raised later, the steps keep their size, so that
        the broker doesn't have to wait longer for new credit.
        """
        self._budget = budget
        self._average_size = 0.0
        self.promised = 0
        """Credit that the broker has been given and has not used. It is negative if the last batch
        had more messages than the credit.
        """
        self.unacked = 0
        """Messages that were delivered and are not settled."""
        self.eager = False
        """Whether to give new credit as soon as the broker has none left, however little that is.
        Normally credit is given only when half of the prefetch is free, so deliveries stop while
        unacked messages fill more than half of it.
        """

    def successor(self) -> CreditWindow:
        """Return a window for the receiver's next consumer, keeping the measured message size."""
        credit = CreditWindow(self._prefetch, self._budget)
        credit._average_size = self._average_size
        credit._step = self._step
        credit.eager = self.eager
        return credit

    def change(self, prefetch: int) -> int:
        """Allow `prefetch` messages from now on. Returns the credit to give now."""
        self._prefetch = prefetch
        return self.top_up()

    def open(self) -> int:
        """Return the credit with which the consumer starts, and count it as promised."""
        self.promised = self.target()
        return self.promised

    def delivered(self, messages: int, size: int) -> None:
        """Account for a delivery of `messages` messages, in a sealed batch of `size` bytes.

        Raises `RemoteProtocolError` when the credit was already used up.
        """
        if self.promised <= 0:
            raise RemoteProtocolError(
                f"the broker delivered {messages} messages more than its credit allows"
            )
        self.promised -= messages
        self.unacked += messages
        each = size / max(1, messages)
        self._average_size = (
            self._average_size * _SMOOTHING + each * (1 - _SMOOTHING)
            if self._average_size
            else each
        )

    def settled(self, messages: int) -> int:
        """Account for `messages` settled messages. Return the credit to give now, usually 0."""
        self.unacked -= messages
        return self.top_up()

    def top_up(self) -> int:
        """Return how many more messages to allow the broker now, and add them to `promised`.

        To save frames, credit is given only once it adds up to half of `target()` or of the initial
        prefetch, whichever is smaller. For large messages an eighth is enough: that applies once
        the credit to give is worth `_EARLY_TOP_UP_BYTES` bytes.
        """
        target = self.target()
        # `promised` is negative if a batch had more messages than the credit allowed. The broker
        # deducts that excess from the next credit, so give that much more.
        missing = target - self.promised - self.unacked
        parts = 8 if missing * self._average_size >= _EARLY_TOP_UP_BYTES else 2
        if missing <= 0 or (
            missing * parts < min(target, self._step)
            and not (self.eager and self.promised <= 0 < target - self.unacked)
        ):
            return 0
        self.promised += missing
        return missing

    def target(self) -> int:
        """Return how many messages may be unacked now."""
        if not self._average_size:
            return min(self._prefetch, FIRST_CREDIT)
        return min(self._prefetch, max(1, int(self._budget / self._average_size)))
