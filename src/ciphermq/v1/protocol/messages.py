"""The commands and replies of 1.x: UTF-8, one command or reply a line, ``\\n`` at its end.

Words are separated by one space, and the last takes the rest of the line::

    declare_queue Q             Queue declared · Missing queue name
    declare_exchange X          Exchange declared · Missing exchange name
    bind Q X KEY                Queue bound · Missing parameters
    publish X KEY JSON          ACK ID · Invalid message format: … · Missing parameters
    publish_batch X KEY [JSON,…]  for each: ACK ID or Error: … for message ID;
                                Invalid batch format: … · Missing parameters
    consume Q                   Subscribed to queue · Missing queue name
    fetch Q                     Message: ID JSON · No messages · Missing queue name
    ack ID                      ACK_CONFIRMED ID · Missing message ID
    resend ID                   Resend requested · Unauthorized resend request
                                · Message ID not found · Missing message ID
    register_public_key B64     Public key registered · Missing public key
    get_public_key CLIENT       Public key: B64 · Public key not found · Missing client ID

Any command may be answered with ``Error: …``. A line that is no command is answered with
``Unknown command``. Older clients send ``register_key [CLIENT] B64`` and
``get_key CLIENT``. After `consume`, the server sends ``Message: ID JSON`` for each message, between
its replies. A `\\r` before the `\\n` is ignored.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

# --- from the client --------------------------------------------------------------------------


class V1DeclareQueue(msgspec.Struct, frozen=True):
    """``declare_queue Q``"""

    queue: str


class V1DeclareExchange(msgspec.Struct, frozen=True):
    """``declare_exchange X``"""

    exchange: str


class V1Bind(msgspec.Struct, frozen=True):
    """``bind Q X KEY``"""

    queue: str
    exchange: str
    routing_key: str


class V1Publish(msgspec.Struct, frozen=True):
    """``publish X KEY JSON``"""

    exchange: str
    routing_key: str
    message: bytes
    """The JSON as received; `ciphermq.v1.message.parse` checks it."""


class V1PublishBatch(msgspec.Struct, frozen=True):
    """``publish_batch X KEY [JSON,…]``"""

    exchange: str
    routing_key: str
    messages: bytes
    """The array as received; `ciphermq.v1.message.split` splits it."""


class V1Consume(msgspec.Struct, frozen=True):
    """``consume Q``"""

    queue: str


class V1Fetch(msgspec.Struct, frozen=True):
    """``fetch Q``"""

    queue: str


class V1Ack(msgspec.Struct, frozen=True):
    """``ack ID``"""

    message_id: str


class V1Resend(msgspec.Struct, frozen=True):
    """``resend ID``"""

    message_id: str


class RegisterKey(msgspec.Struct, frozen=True):
    """``register_public_key B64``, or ``register_key [CLIENT] B64``"""

    public_key: str
    """Base64 as received, unchecked."""
    client: str | None = None
    """The client named in the older form of the command, or None. A client can only register its
    own key."""


class GetKey(msgspec.Struct, frozen=True):
    """``get_public_key CLIENT``, or ``get_key CLIENT``"""

    client: str


# --- from the server --------------------------------------------------------------------------


class FixedReply(StrEnum):
    """Replies with a fixed text."""

    QUEUE_DECLARED = "Queue declared"
    EXCHANGE_DECLARED = "Exchange declared"
    QUEUE_BOUND = "Queue bound"
    SUBSCRIBED = "Subscribed to queue"
    NO_MESSAGES = "No messages"
    RESEND_REQUESTED = "Resend requested"
    RESEND_UNAUTHORISED = "Unauthorized resend request"
    MESSAGE_NOT_FOUND = "Message ID not found"
    KEY_REGISTERED = "Public key registered"
    KEY_NOT_FOUND = "Public key not found"
    MISSING_QUEUE = "Missing queue name"
    MISSING_EXCHANGE = "Missing exchange name"
    MISSING_PARAMETERS = "Missing parameters"
    MISSING_MESSAGE_ID = "Missing message ID"
    MISSING_KEY = "Missing public key"
    MISSING_CLIENT = "Missing client ID"
    UNKNOWN_COMMAND = "Unknown command"


class StoredReply(msgspec.Struct, frozen=True):
    """``ACK ID``: the message is durable in its queues."""

    message_id: str


class AcknowledgedReply(msgspec.Struct, frozen=True):
    """``ACK_CONFIRMED ID``"""

    message_id: str


class MessageReply(msgspec.Struct, frozen=True):
    """``Message: ID JSON``, pushed or fetched"""

    message_id: str
    message: bytes
    """The JSON as its sender published it."""


class PublicKeyReply(msgspec.Struct, frozen=True):
    """``Public key: B64``"""

    public_key: str


class ErrorReply(msgspec.Struct, frozen=True):
    """``Error: …``, in a batch ``Error: … for message ID``"""

    reason: str
    message_id: str | None = None
    """The id of the refused message, which only the server sets. In a decoded reply, the id is at
    the end of `reason` instead."""


class InvalidMessageReply(msgspec.Struct, frozen=True):
    """``Invalid message format: …``"""

    reason: str


class InvalidBatchReply(msgspec.Struct, frozen=True):
    """``Invalid batch format: …``"""

    reason: str


class UnknownReply(msgspec.Struct, frozen=True):
    """A line from the server that is no known reply"""

    text: str


class InvalidCommand(msgspec.Struct, frozen=True):
    """A line from the client that is no valid command, and the reply to it"""

    reply: Reply


Command = (
    V1DeclareQueue
    | V1DeclareExchange
    | V1Bind
    | V1Publish
    | V1PublishBatch
    | V1Consume
    | V1Fetch
    | V1Ack
    | V1Resend
    | RegisterKey
    | GetKey
)
Reply = (
    FixedReply
    | StoredReply
    | AcknowledgedReply
    | MessageReply
    | PublicKeyReply
    | ErrorReply
    | InvalidMessageReply
    | InvalidBatchReply
    | UnknownReply
)
