"""The message that a service's handler gets, which holds back what the handler asks for.

A settlement waits for the rollback and for the service's own count of attempts. The broker must
count none: a dead letter that it makes has no receipt, so its sender would send the message again
forever.
"""

from __future__ import annotations

from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement


class HandlerMessage(Message):
    """A message as its handler sees it."""

    __slots__ = ("wish",)

    def __init__(self, message: Message) -> None:
        opened = message._messages  # noqa: SLF001
        super().__init__(message.index, opened, message.origin, message.settling)
        self.wish: Settlement | None = None
        """The handler's first nack, release or reject."""

    @property
    def settled(self) -> bool:
        return self.wish is not None or super().settled

    def _settle(self, settlement: Settlement) -> None:
        if not self.settled:
            self.wish = settlement
