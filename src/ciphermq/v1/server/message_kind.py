"""Defines how the broker treats messages of CipherMQ 1.x and their consumers."""

from __future__ import annotations

from typing import Final

from ciphermq.errors import AccessRefused, BatchError, NotFound
from ciphermq.protocol.envelope import Buffer
from ciphermq.server.broker.message_kinds import MessageKind
from ciphermq.server.broker.queues import StoredBatch
from ciphermq.v1.message import parse


class V1MessageIndex:
    """An index by id of the 1.x messages in all queues.

    Senders choose the ids, so several messages may have the same id.
    """

    def __init__(self) -> None:
        self._batches: dict[int, StoredBatch | list[StoredBatch]] = {}

    def add(self, batch: StoredBatch) -> None:
        known = self._batches.get(batch.id)
        if known is None:
            self._batches[batch.id] = batch
        elif isinstance(known, list):
            known.append(batch)
        else:
            self._batches[batch.id] = [known, batch]

    def drop(self, batch: StoredBatch) -> None:
        """Remove a message that is in no queue any more."""
        left = [each for each in self._all(batch.id) if each is not batch]
        if left:
            self._batches[batch.id] = left
        else:
            self._batches.pop(batch.id, None)

    def find(self, sender: str, batch_id: int) -> StoredBatch:
        """Return the sender's latest message with this id.

        Raises `AccessRefused` if only other senders have such a message, and `NotFound` if nobody
        has.
        """
        known = self._all(batch_id)
        if not known:
            raise NotFound("no message with this id waits in any queue")
        mine = [batch for batch in known if batch.sender == sender]
        if not mine:
            raise AccessRefused("a message can only be sent again by its sender")
        return mine[-1]

    def _all(self, batch_id: int) -> list[StoredBatch]:
        known = self._batches.get(batch_id, [])
        return known if isinstance(known, list) else [known]


def _receiver_of(stored: Buffer) -> str:
    try:
        return parse(stored).receiver
    except BatchError:
        return ""


V1_MESSAGES: Final[MessageKind] = MessageKind(
    protocol="CipherMQ 1.x",
    # A 1.x client never acks a message that it has seen before. So an ack timeout would redeliver
    # such a message for ever. And if redeliveries counted against the client's limit on unacked
    # messages, they would in time use it up.
    has_ack_timeout=False,
    redelivery_takes_credit=False,
    # A 1.x receiver waits for the answer to each ack, so don't delay acks to batch them.
    acks_linger=False,
    new_index=V1MessageIndex,
    receiver_of=_receiver_of,
)
