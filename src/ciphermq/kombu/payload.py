"""Encodes a Kombu message as the payload of a sealed message, in this format::

the message without its body as one line of JSON, "\\n", the body
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import msgspec
from kombu.utils.json import dumps, loads

from ciphermq.client.receiving.acks import DeliveryInfo
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import MalformedBatch


def encode(message: dict[str, Any]) -> bytes:
    """Encode a Kombu message as a payload."""
    body = message["body"]
    head = dumps({name: value for name, value in message.items() if name != "body"})
    return b"\n".join((head.encode(), body.encode() if isinstance(body, str) else bytes(body)))


def decode_head(message: Message) -> dict[str, Any]:
    """Return a Kombu message without its body. Raises `MalformedBatch` if Kombu didn't send it."""
    if message.file is None:
        payload = message.payload
        line = payload[: payload.find(b"\n") + 1]
    else:
        with message.file.open("rb") as file:
            line = file.readline()
    try:
        head: dict[str, Any] = loads(line)
        maps = (head.get("headers") or {}, head["properties"].get("delivery_info") or {})
        if line.endswith(b"\n") and all(isinstance(each, dict) for each in maps):
            return head
    # Kombu's JSON decoder also parses decimals, dates and UUIDs, so malformed input can raise any
    # of these errors.
    except ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError:
        pass
    raise MalformedBatch("this message was not sent by Kombu")


def decode_body(message: Message) -> bytes:
    """Return the body of a message for which `decode_head` has succeeded."""
    payload = message.payload if message.file is None else message.file.read_bytes()
    return payload.partition(b"\n")[2]


def encode_origin(message: Message) -> str:
    """Encode what an Inbox needs to identify `message`: its batch's details and its index.

    The result is text, because Celery passes it to another process.
    """
    return msgspec.json.encode((message.origin, message.index)).decode()


def decode_origin(text: str) -> tuple[DeliveryInfo, int]:
    """Decode the result of `encode_origin`: the message's batch, and its index in that batch."""
    return msgspec.json.decode(text, type=tuple[DeliveryInfo, int])


def eta_of(head: dict[str, Any]) -> datetime | None:
    """Return the time at which Celery wants a task to run, or None to run it at once."""
    try:
        at = datetime.fromisoformat((head.get("headers") or {})["eta"])
    except KeyError, TypeError, ValueError:
        return None
    return at.replace(tzinfo=UTC) if at.tzinfo is None else at
