"""Sends several large in-memory payloads concurrently, but keeps their messages in order.

A large payload is uploaded in chunks, followed by a small message that describes them, the
manifest. That takes three round trips to the broker, so sending one at a time would leave the
sender and the broker idle. The chunks may arrive in any order, but the manifests are sent in the
order in which the application sent the payloads.
"""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common import limits
from ciphermq._common.quantities import Seconds
from ciphermq.client.payloads.content import BytesContent
from ciphermq.client.sending.payload_sender import PayloadSender
from ciphermq.client.sending.publisher import PublishStream
from ciphermq.protocol.message import OutgoingMessage

PAYLOADS_AT_ONCE: Final = 16 * limits.MIB  # limit
"""How many bytes of in-memory payloads a sender sends concurrently. A single payload may be larger.
A few megabytes would be enough to keep the sender and the broker busy. The limit is higher to allow
for a mix of payload sizes.
"""


class PayloadPoster:
    """Sends the large in-memory payloads of one `Sender`, several at a time."""

    def __init__(self, payloads: PayloadSender, manifest_stream: PublishStream) -> None:
        """Upload with `payloads`. Each payload's final message goes on `manifest_stream`."""
        self._payloads = payloads
        self._manifest_stream = manifest_stream
        self._in_flight: dict[asyncio.Task[str], int] = {}
        """The payloads that are being sent, in order, with their sizes."""
        self._lock = asyncio.Lock()
        self._ended = asyncio.Event()

    async def wait_for_capacity(self, size: int) -> None:
        """Wait until a payload of `size` bytes may be sent beside the others.

        This wait has no timeout. The earlier payloads may take hours, and each of their chunks has
        its own timeout.
        """
        async with self._lock:
            while self._in_flight:
                if sum(self._in_flight.values()) + size <= PAYLOADS_AT_ONCE:
                    break
                self._ended.clear()
                await self._ended.wait()

    def post(self, message: OutgoingMessage, ttl: Seconds | None, due_ms: int) -> asyncio.Task[str]:
        """Begin to send a large payload. Return a task that ends when the broker confirms it."""
        sending = asyncio.get_running_loop().create_task(
            self._payloads.send(
                BytesContent(message.payload),
                message,
                ttl,
                self._manifest_stream,
                None,
                due_ms,
                after=list(self._in_flight),
            ),
            name="ciphermq payload",
        )
        self._in_flight[sending] = len(message.payload)
        sending.add_done_callback(self._on_end)
        return sending

    def _on_end(self, sending: asyncio.Task[str]) -> None:
        del self._in_flight[sending]
        self._ended.set()
