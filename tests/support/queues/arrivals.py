"""Opened batches for an Inbox, without a broker."""

from __future__ import annotations

from ciphermq._common.clock import now_ms
from ciphermq.client.receiving.acks import DeliveryInfo
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.protocol import bitmap, body, ids
from ciphermq.protocol.body import Body


class Delivery:
    """Notes what the broker would be told."""

    lost = False

    def __init__(self) -> None:
        self.acked = self.requeued = self.rejected = 0

    def ack(self, bits):
        self.acked |= bits

    def nack(self, bits, *, requeue, reason, detail):
        self.requeued |= bits if requeue else 0
        self.rejected |= 0 if requeue else bits

    def requeue_later(self, bits, *, delay, tried):
        self.requeued |= bits

    def release(self, bits):
        self.requeued |= bits


def arrival(count: int = 1, *, days_old: float = 0, payload: bytes = b"text") -> UnsealedBatch:
    """A new batch of alice's for bob."""
    batch_id = ids.new_batch_id(now_ms() - int(days_old * 86_400_000))
    messages = body.decode(Body.of_payloads([payload] * count, 0).data)
    origin = DeliveryInfo("bob", "alice", batch_id, count, b"d" * 32)
    return UnsealedBatch(messages, origin, bitmap.full(count), Delivery())


def copy_of(first: UnsealedBatch) -> UnsealedBatch:
    """Another delivery of a batch."""
    return first._replace(delivery=Delivery())
