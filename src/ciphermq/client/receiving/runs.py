"""An opened batch, and its split into the runs of messages that an Outbox has put together.

Each run then looks like a batch of its own, with the id that its messages got when the Outbox
stored them. So an Inbox recognises a message whichever batch carries it.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from ciphermq.client.receiving.acks import Carrier, DeliveryHolder, DeliveryInfo, RunDelivery
from ciphermq.protocol import bitmap
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.body import Messages
from ciphermq.protocol.numbering import Numbering


class UnsealedBatch(NamedTuple):
    """A batch that was opened and not delivered yet."""

    messages: Messages
    origin: DeliveryInfo
    live: Bitmap
    delivery: DeliveryHolder
    numbering: Numbering | None = None
    """The batch's numbers and runs, or None if it has none or is itself a run from a split."""


def split(arrival: UnsealedBatch) -> list[UnsealedBatch]:
    """Return the batch's runs that have messages to deliver, and ack the messages that are only
    placeholders.
    """
    numbering, whole = arrival.numbering, arrival.origin
    if numbering is None or not (numbering.runs[0].batch_id or numbering.again):
        return [arrival]
    found, start, skipped = [], 0, 0
    for run in numbering.runs:
        skipped |= run.skip << start
        if live := arrival.live >> start & bitmap.full(run.count) & ~run.skip:
            origin = replace(
                whole,
                batch_id=run.batch_id or whole.batch_id,
                count=run.count,
                # The digest is just the count. With a hash of the messages, whoever reads the Inbox
                # could test guesses of their content.
                digest=run.count.to_bytes(8, "big") if run.batch_id else whole.digest,
                first=run.first,
                carrier=Carrier(whole.batch_id, whole.count, whole.digest, start, numbering.again),
            )
            messages = arrival.messages.part(start, start + run.count)
            delivery = RunDelivery(arrival.delivery, start)
            found.append(UnsealedBatch(messages, origin, live, delivery))
        start += run.count
    if skipped:
        arrival.delivery.ack(skipped & arrival.live)
    return found
