"""What becomes of a message whose transaction doesn't commit.

The broker must count no attempt: a dead letter that it makes has no receipt, so its sender would
send the message again forever. A handler therefore gets a message that only notes its wishes.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from ciphermq._common import arguments, limits
from ciphermq._common.quantities import Seconds
from ciphermq.client.receiving.messages import Message


class Disposition(enum.Enum):
    """How a delivery ends."""

    NACK = enum.auto()
    """The service counts a failure, and then releases or rejects the message."""
    RELEASE = enum.auto()
    REJECT = enum.auto()
    DISCARD = enum.auto()
    """Another copy of the message is a dead letter already."""


class Settlement(NamedTuple):
    """An action, with the arguments of its method of `Message`."""

    action: Disposition
    delay: float | None = None
    reason: str = ""
    detail: str = ""

    def apply(self, message: Message) -> None:
        """Tell the broker, in the receiver's thread."""
        if self.action is Disposition.REJECT:
            message.reject(self.reason, self.detail)
        elif self.action is Disposition.DISCARD:
            _discard(message)
        else:
            message.release(self.delay or 0)


class HandlerMessage(Message):
    """A message as its handler sees it."""

    __slots__ = ("wish",)

    def __init__(self, message: Message) -> None:
        opened = message._messages  # noqa: SLF001
        super().__init__(message.index, opened, message.origin, message.settling)
        self.wish: Settlement | None = None

    @property
    def settled(self) -> bool:
        return self.wish is not None or super().settled

    def nack(self, delay: Seconds | None = None) -> None:
        self._note(Settlement(Disposition.NACK, None if delay is None else _checked(delay)))

    def release(self, delay: Seconds = 0) -> None:
        self._note(Settlement(Disposition.RELEASE, _checked(delay)))

    def reject(self, reason: str = "rejected", detail: str = "") -> None:
        reason, detail = arguments.text("reason", reason), arguments.text("detail", detail)
        self._note(Settlement(Disposition.REJECT, None, reason, detail))

    def _note(self, wish: Settlement) -> None:
        if not self.settled:
            self.wish = wish


def _checked(delay: Seconds) -> float:
    if not 0 <= (seconds := arguments.seconds("delay", delay)) <= limits.MAX_REQUEUE_DELAY:
        raise arguments.wrong("delay", "from 0 seconds to a day", delay)
    return seconds


def _discard(message: Message) -> None:
    """Have the broker delete a copy. The Inbox must not record it, or a redrive would be lost."""
    acks, bits = message.settling, message.bits
    with acks._flusher.lock:  # noqa: SLF001
        if not message.settled:
            acks.nacked |= bits
            acks.delivery.ack(bits)
            acks.drop(bits)
            # The sender may lack the first receipt.
            acks._flusher.receipt(message.origin, bits, rejected=True)  # noqa: SLF001
