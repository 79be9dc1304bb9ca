"""A message as the applications at both ends see it: before it is sealed and after it is opened."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec

Payload = bytes | bytearray | memoryview | str
"""The payload types that applications may send; a `str` is sent as UTF-8."""

NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})

REQUEST_HEADER: Final = "ciphermq-request"
"""The header that marks a request, whose sender waits for a reply. Its value is ``TOKEN.NUMBER``.
The reply goes to the queue ``ids.reply_queue(sender, TOKEN)``.
"""
REPLY_HEADER: Final = "ciphermq-reply"
"""The header that marks a reply. Its value repeats the request's `REQUEST_HEADER`."""


class Properties(NamedTuple):
    """A message's content type and headers, which are sealed like its payload."""

    content_type: str | None = None
    headers: Mapping[str, str] = NO_HEADERS
    """The headers, in the order in which the sender gave them. The mapping is read-only, because
    messages of a batch with equal headers share one object.
    """


NO_PROPERTIES: Final = Properties()


class OutgoingMessage(msgspec.Struct, frozen=True):
    """A message with its own headers, for `Sender.send_many` and `Outbox.add_many`.

    Args:
        payload: The bytes to send.
        headers: Application headers, sealed like the payload.
        content_type: The payload's media type. None and the empty string both mean that there is
            none.
        sent_ms: What the receiver sees as `Message.sent_ms`, in milliseconds since 1970. It stays 0
            unless you set it.
    """

    payload: bytes
    headers: Mapping[str, str] = NO_HEADERS
    content_type: str | None = None
    """The payload's media type. None and the empty string both mean that there is none."""
    sent_ms: int = 0
    """When the application handed the message over, in milliseconds since 1970."""


class OpenedMessage(NamedTuple):
    """One message of an opened batch."""

    payload: bytes
    properties: Properties
    sent_ms: int
