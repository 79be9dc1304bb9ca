"""Keeps one copy of a failing message, so that it ends as one dead letter.

While a message is retried, the receipts of later ones overtake it, and its sender sends it again.
Such a copy can be dropped, since the sender keeps the message until it has a receipt. Every replica
keeps the oldest copy that it knows, so together they never drop all.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import NamedTuple

from ciphermq._common import clock
from ciphermq.client.receiving.messages import Message


class _KeptCopy(NamedTuple):
    batch_id: bytes
    until: float
    rejected: bool


class FailingCopies:
    """The messages of one queue that have failed lately. Threads may share it."""

    def __init__(self, remember: float, most: int) -> None:
        """A copy that has not failed for `remember` seconds may be lost, and no longer counts."""
        self._remember = remember
        self._most = most
        self._lock = threading.Lock()
        self._kept: OrderedDict[tuple[str | None, str], _KeptCopy] = OrderedDict()

    def failed(self, message: Message, *, rejected: bool = False) -> None:
        """This copy will be retried, or is a dead letter."""
        if not message.origin.receipts:
            return
        now, key = clock.source.monotonic(), (message.sender, message.id)
        with self._lock:
            self._kept[key] = _KeptCopy(batch_of(message), now + self._remember, rejected)
            self._kept.move_to_end(key)
            while len(self._kept) > self._most or next(iter(self._kept.values())).until < now:
                self._kept.popitem(last=False)

    def drop_if_later(self, message: Message) -> bool:
        """Have the broker delete a later copy, without a record in the Inbox."""
        kept = self._kept.get((message.sender, message.id)) if self._kept else None
        if not kept or kept.until < clock.source.monotonic() or batch_of(message) <= kept.batch_id:
            return False
        acks = message.settling
        with acks._flusher.lock:  # noqa: SLF001
            acks.delivery.ack(message.bits)
            acks.drop(message.bits)
            if kept.rejected:  # the first receipt may be lost
                acks._flusher.receipt(message.origin, message.bits, rejected=True)  # noqa: SLF001
        return True


def batch_of(message: Message) -> bytes:
    """The id of the batch that has carried this copy. It begins with the batch's time."""
    return (message.origin.carrier or message.origin).batch_id
