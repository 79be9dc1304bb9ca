"""A pool that reuses a Kombu connection's senders. It runs in the client's thread."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from ciphermq.client.client import Client
from ciphermq.client.sending.sender import Sender
from ciphermq.kombu.routes import Destination

_MAX_IDLE: Final = 64
"""The maximum number of idle senders in the pool. Above it, the least recently used sender is
dropped. A worker needs many senders, because each calling thread has its own result queue, and each
destination needs its own sender.
"""


class SenderPool:
    """Gives each message a sender that no other message is using.

    Messages sent concurrently through one sender would share a batch, and so go to the same worker.
    """

    def __init__(self, client: Client, to: tuple[str, ...]) -> None:
        self._client = client
        self._to = to
        self._idle: dict[Destination, Sender] = {}

    async def send(
        self, destination: Destination, payload: bytes, ttl: float | None, at: datetime | None
    ) -> None:
        """Send one message like `Sender.send`.

        `destination` is named as at the broker, which includes the application's prefix.
        """
        if (sender := self._idle.pop(destination, None)) is None:
            exchange, key = destination
            sender = self._client.sender(self._to, exchange=exchange, routing_key=key)
        await sender.send(payload, ttl=ttl, at=at)
        self._idle[destination] = sender
        if len(self._idle) > _MAX_IDLE:
            del self._idle[next(iter(self._idle))]
