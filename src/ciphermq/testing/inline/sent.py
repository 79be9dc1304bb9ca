"""What a test sees of a message that a service has sent."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any


@dataclass(frozen=True, kw_only=True, slots=True)
class SentMessage:
    """One call of `Service.send`, as `InlineBroker.sent` lists it.

    Attributes:
        id: The id that `send` returned.
        sender: The name of the service that has sent it.
        to: The clients and groups that can open it.
        payload: The encoded payload.
        headers: The application's headers.
        content_type: The payload's media type, or None.
        queue: The named queue that the message goes to; None for inboxes, topics and exchanges.
        exchange: The exchange that it goes through, or empty text.
        routing_key: Its routing key in that exchange.
        key: The `key` that orders it, or None.
        due_at: When a delayed message is due, in UTC; otherwise None.
        expires_at: When its time to live ends, in UTC, or None.
        topic: Its `topic`, or None.
        on_reject: Its `on_reject`.
    """

    id: str
    sender: str
    to: tuple[str, ...]
    payload: bytes
    headers: Mapping[str, str]
    content_type: str | None
    queue: str | None
    exchange: str
    routing_key: str
    key: object
    due_at: datetime | None
    expires_at: datetime | None
    topic: str | None = None
    on_reject: str = "hold"

    @property
    def text(self) -> str:
        """The payload, decoded as UTF-8."""
        return self.payload.decode()

    def json(self) -> Any:
        """Parse the payload.

        Returns:
            What `json.loads` returns.

        Raises:
            ValueError: The payload is not JSON.
        """
        return json.loads(self.payload)
