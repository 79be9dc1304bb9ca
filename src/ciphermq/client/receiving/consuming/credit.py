"""A consumer's prefetch: how much credit it gives the broker.

Credit counts messages, but memory counts bytes, and a message may have one byte or a million. So
a receiver begins with little credit and measures the messages that arrive. From then on it keeps
as many unacked or promised as its bytes allow, at most its prefetch.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common import limits
from ciphermq.errors import RemoteProtocolError

FIRST_CREDIT: Final = 64  # limit
"""Messages that a receiver asks for before it knows their size: at most 64 MiB."""


_SMOOTHING: float = 7 / 8
"""Weight of the old average in the new one: a few batches are enough to adapt."""
_LARGE: Final = limits.SEND_BATCH // 2
"""Delivered bytes from which an extra frame with credit costs little in comparison.

A prefetch is only four full batches, so a receiver that asked when three are done would wait for
the next.
"""


class CreditWindow:
    """The credit of one consumer."""

    def __init__(self, prefetch: int, budget: int = limits.PREFETCH_BYTES) -> None:
        """Allows `prefetch` messages and about `budget` bytes unacked, at most."""
        self._prefetch = prefetch
        self._step = prefetch
        """With a prefetch that grows, credit is still given in steps of the first."""
        self._budget = budget
        self._average = 0.0
        self.promised = 0
        """Given to the broker and not used yet. Below zero when the last batch had more."""
        self.unacked = 0
        """Messages that were delivered and are not settled."""
        self.eager = False
        """Whether to give any missing credit once the broker has none. Otherwise messages that stay
        unacked would end the deliveries when they fill half of the prefetch."""

    def successor(self) -> CreditWindow:
        """The credit of the same receiver's next consumer, which already knows the messages'
        size."""
        credit = CreditWindow(self._prefetch, self._budget)
        credit._average, credit._step, credit.eager = self._average, self._step, self.eager
        return credit

    def change(self, prefetch: int) -> int:
        """Allow `prefetch` messages from now on. Returns the credit to give now."""
        self._prefetch = prefetch
        return self.top_up()

    def open(self) -> int:
        """The credit to begin with."""
        self.promised = self.target()
        return self.promised

    def delivered(self, messages: int, size: int) -> None:
        """A delivery with `messages` messages arrived, in a sealed batch of `size` bytes.

        Raises `RemoteProtocolError` when the credit was already used up.
        """
        if self.promised <= 0:
            raise RemoteProtocolError(
                f"the broker delivered {messages} messages more than its credit allows"
            )
        self.promised -= messages
        self.unacked += messages
        each = size / max(1, messages)
        self._average = (
            self._average * _SMOOTHING + each * (1 - _SMOOTHING) if self._average else each
        )

    def settled(self, messages: int) -> int:
        """`messages` were settled. Returns the credit to give now, mostly none."""
        self.unacked -= messages
        return self.top_up()

    def top_up(self) -> int:
        """The credit to give now: all that is missing, once that is half of the target or step, or
        an eighth of it and a large batch."""
        target = self.target()
        # A batch may exceed the credit. That debt counts too: the broker deducts it first.
        missing = target - self.promised - self.unacked
        parts = 8 if missing * self._average >= _LARGE else 2
        if missing <= 0 or (
            missing * parts < min(target, self._step)
            and not (self.eager and self.promised <= 0 < target - self.unacked)
        ):
            return 0
        self.promised += missing
        return missing

    def target(self) -> int:
        """How many messages may be unacked now."""
        if not self._average:
            return min(self._prefetch, FIRST_CREDIT)
        return min(self._prefetch, max(1, int(self._budget / self._average)))
