"""Starts consumers whose deliveries may stay unacknowledged for a long time."""

from __future__ import annotations

from typing import Final

from aiormq import Channel
from aiormq.abc import ConsumerCallback

_NO_TIMEOUT: Final = {"x-consumer-timeout": 2**31 - 1}
"""The consumer argument that raises RabbitMQ's ack timeout to 24 days. When that timeout passes,
RabbitMQ 4.3 requeues the overdue deliveries and cancels the consumer, which looks to us as if the
queue had been deleted. Older versions ignore this argument, and close the channel instead.
"""


async def start_consumer(channel: Channel, queue: str, deliver: ConsumerCallback) -> str:
    """Consume `queue` with acknowledgements, and return the consumer's tag."""
    started = await channel.basic_consume(queue, deliver, arguments=dict(_NO_TIMEOUT))
    return str(started.consumer_tag)
