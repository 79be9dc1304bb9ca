"""Encoded methods that the proxy sends, and AMQP reply codes."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from pamqp import commands
from pamqp.base import Frame as Method
from pamqp.common import FieldValue
from pamqp.frame import marshal

PROTOCOL_HEADER: Final = b"AMQP\x00\x00\x09\x01"

OK: Final = 200
CONNECTION_FORCED: Final = 320
COME_AGAIN: Final = "CONNECTION_FORCED - the proxy asks you to connect again"
"""The text of a Close that asks the client to reconnect. It is sent with code 320, as by a broker
that shuts down, because some clients (kombu) don't reconnect after code 200.
"""
ACCESS_REFUSED: Final = 403
SYNTAX_ERROR: Final = 502
COMMAND_INVALID: Final = 503
CHANNEL_ERROR: Final = 504
UNEXPECTED_FRAME: Final = 505
RESOURCE_ERROR: Final = 506
NOT_ALLOWED: Final = 530
NOT_IMPLEMENTED: Final = 540
INTERNAL_ERROR: Final = 541

MOST_TEXT: Final = 255
"""The maximum bytes in a reply text, which is a short string (section 4.2.5.3)."""

HEARTBEAT_FRAME: Final = b"\x08\x00\x00\x00\x00\x00\x00\xce"

CAPABILITIES: Final = (
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
)
"""The capabilities that the proxy announces, which are RabbitMQ's."""

CHANNEL_MAX: Final = 2047
FRAME_MAX: Final = 131_072
HEARTBEAT_SECONDS: Final = 60


def _frame(method: Method) -> bytes:
    return bytes(marshal(method, 0))


PRODUCT: Final = "RabbitMQ"
VERSION: Final = "3.8.0"
"""The broker version that the proxy announces until it has learnt a real broker's version.

RabbitMQ 3.8.0 has all of `CAPABILITIES`. It also has per-consumer prefetch, which Celery infers
from the version.
"""


@lru_cache(256)
def start(*mechanisms: str, product: str = PRODUCT, version: str = VERSION) -> bytes:
    """Return a Start frame that offers these SASL mechanisms and names this broker product."""
    properties: dict[str, FieldValue] = {
        "capabilities": dict[str, FieldValue].fromkeys(CAPABILITIES, True),
        "product": product,
        "version": version,
        "information": "CipherMQ proxy",
    }
    return _frame(commands.Connection.Start(0, 9, properties, " ".join(mechanisms), "en_US"))


TUNE: Final = _frame(commands.Connection.Tune(CHANNEL_MAX, FRAME_MAX, HEARTBEAT_SECONDS))
OPEN_OK: Final = _frame(commands.Connection.OpenOk())
CLOSE_OK: Final = _frame(commands.Connection.CloseOk())


def close(reply: int, text: str) -> bytes:
    """Return a Close frame with this reply code and text. The text is truncated to fit."""
    short = text.encode()[:MOST_TEXT].decode(errors="ignore")
    return _frame(commands.Connection.Close(reply, short, 0, 0))
