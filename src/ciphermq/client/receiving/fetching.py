"""Takes messages from a queue once, without a consumer."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.context import ClientContext
from ciphermq.client.receiving.acks import Answer
from ciphermq.client.receiving.buffer import ReceiveBuffer
from ciphermq.client.receiving.consuming.deliveries import ConsumerDeliveries
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.opening.acceptance import Acceptance
from ciphermq.client.receiving.opening.unseal import Unsealer
from ciphermq.client.receiving.payload_receiver import ArrivalQueue
from ciphermq.client.receiving.runs import UnsealedBatch


async def fetch(
    context: ClientContext,
    unsealer: Unsealer,
    queue: str,
    messages: int,
    directory: Path,
    acceptance: Acceptance,
) -> list[UnsealedBatch]:
    """The oldest messages of `queue`, in whole batches, opened. Large payloads go to `directory`.

    Raises a `ReceiverFault` when this machine can't open them now; they return to the queue then.
    """
    connection = await context.connection.wait_connected(context.timeouts.request)
    connection.clock.check(now_ms())  # first: a wrong clock must not date the key record
    await context.be_registered()
    connection = await context.connection.wait_connected(context.timeouts.request)
    await context.register(connection)
    consumer = ConsumerDeliveries(connection)
    for frame in await connection.fetch(queue, messages):
        consumer.deliver(frame)
    arrivals: list[UnsealedBatch] = []
    waiting = ArrivalQueue(
        unsealer, None, max_payload=limits.PAYLOAD_IN_MEMORY, directory=directory
    )
    try:
        for delivery in list(consumer.held.values()):
            arrival = await unsealer.open(delivery, queue, acceptance)
            if arrival is not None:
                waiting.add([arrival])
        while waiting.waiting:
            arrivals += waiting.ready(lambda _: False)
            if waiting.waiting:
                await waiting.fetch()
    except BaseException:  # cancelled, too, while a token or the broker was asked
        for delivery in list(consumer.held.values()):
            delivery.requeue_later(delivery.live, delay=None, tried=False)
        raise
    return arrivals


def messages_of(arrivals: Sequence[UnsealedBatch], answer: Answer) -> list[Message]:
    """All messages of `arrivals`. Each ack is sent at once, since no later call would flush it.
    `answer` sends their replies."""
    buffer = unbatched_buffer("", answer)
    buffer.admit(arrivals)
    return list(iter(buffer.next_message, None))


def unbatched_buffer(queue: str, answer: Answer) -> ReceiveBuffer:
    """A buffer without an Inbox that sends each ack at once."""

    def flush() -> None:
        buffer.flush_acks()

    buffer = ReceiveBuffer(queue, None, None, flush, answer)
    return buffer
