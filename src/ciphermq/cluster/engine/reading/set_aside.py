"""Moves messages that are not CipherMQ batches to a separate RabbitMQ queue.

Another program can publish such a message directly to one of CipherMQ's queues in RabbitMQ.
"""

from __future__ import annotations

from aiormq.abc import DeliveredMessage

from ciphermq.cluster.engine.declarations import FOREIGN, Declarations
from ciphermq.cluster.engine.messages import foreign_properties
from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.protocol.topology import QueueSpec


class SetAsideQueue:
    """The RabbitMQ queue for messages that no CipherMQ server has published."""

    def __init__(self, declarations: Declarations, publisher: ConfirmedPublisher) -> None:
        self._declarations = declarations
        self._publisher = publisher
        self._kept = 0

    async def keep(self, message: DeliveredMessage) -> None:
        """Publish a copy of `message` to the queue `FOREIGN`. May raise `Unavailable`."""
        await self._declarations.queue(QueueSpec(FOREIGN))
        self._kept += 1
        properties = foreign_properties(message.header.properties, f"foreign.{self._kept}")
        await self._publisher.publish(message.body, properties, exchange="", key=FOREIGN)
