"""The specifications of exchanges, queues and bindings, and the metrics of a queue."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

from ciphermq._common import limits


class ExchangeType(StrEnum):
    """How an exchange matches routing keys with its bindings."""

    DIRECT = "direct"
    FANOUT = "fanout"
    TOPIC = "topic"


class QueueSpec(msgspec.Struct, frozen=True, omit_defaults=True):
    """A queue's settings. Two declarations of one name must agree in everything but the owner."""

    name: str
    owner: str = ""
    """The client id of the queue's creator; empty: the administrator."""
    inbox: bool = False
    """Whether this is a client's inbox: the queue with the client's own name, made together with
    its key. Only that client consumes from it."""
    max_messages: int = limits.MAX_QUEUE_MESSAGES
    max_bytes: int = limits.MAX_QUEUE_BYTES
    ttl_ms: int = 0
    """The longest time that a message waits in the queue; 0: until its batch expires."""
    dead_letter_exchange: str | None = None
    """None: the queue ``dead.<queue>``."""
    dead_letter_key: str | None = None
    """None: the batch's own routing key."""
    max_tries: int = limits.MAX_TRIES
    ack_timeout_ms: int = int(limits.ACK_TIMEOUT * 1000)
    declared: QueueSpec | None = None
    """The settings before the first update; None: there was none. A declaration may still name
    them, so that an update doesn't stop the programs that declare the queue at each start."""
    paused: bool = False
    """Whether an operator has stopped its deliveries. That is no part of a declaration."""


QUEUE_PROPERTIES: Final = (
    "max_messages",
    "max_bytes",
    "ttl_ms",
    "dead_letter_exchange",
    "dead_letter_key",
    "max_tries",
    "ack_timeout_ms",
)
"""The members of `QueueSpec` that clients declare and update."""


class ExchangeSpec(msgspec.Struct, frozen=True, omit_defaults=True):
    """An exchange's settings. The default exchange (empty name) is never declared."""

    name: str
    type: ExchangeType = ExchangeType.DIRECT
    owner: str = ""


class Binding(msgspec.Struct, frozen=True):
    """A binding: `exchange` routes batches with a matching key to `queue`."""

    exchange: str
    queue: str
    routing_key: str = ""


class QueueInfo(msgspec.Struct, frozen=True):
    """A queue's current metrics."""

    spec: QueueSpec
    messages_ready: int
    messages_unacked: int
    batches: int
    bytes: int
    consumers: int
    messages_onex: int = 0
    """How many of all these messages are in the format of CipherMQ 1.x."""
    oldest_ms: int = 0
    """When the oldest message that can be delivered entered the queue; 0: there is none."""
    received: int = 0
    """Messages that entered the queue since the broker started."""
    given: int = 0
    """Messages delivered since then; each delivery counts."""
    acked: int = 0
    messages_delayed: int = 0
    """Messages that were sent with a delay and are not due yet. They don't count as ready."""
    switches: int = 0
    """Deliveries since the broker started that went to another consumer than the one before, or to
    a fetch. A receiver sees from it whether it has had the queue to itself."""
    consumed_ms: int = 0
    """When the broker started, if messages were taken from the queue before that; otherwise 0."""


class DeadPart(msgspec.Struct, frozen=True, array_like=True):
    """Why some messages of a batch are dead letters. The members are those of `DeadInfo`."""

    messages: tuple[int, ...]
    """Their indexes in the batch."""
    reason: str
    detail: str
    at_ms: int


class DeadInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a message is in a dead-letter queue, and the queue that it comes from."""

    queue: str
    reason: str
    """``rejected``, ``tries``, ``timeout``, ``expired``, or the `code` of a `BatchError`."""
    detail: str = ""
    at_ms: int = 0
    parts: tuple[DeadPart, ...] = ()
    """Inside the broker: the messages of the same batch that have another reason, detail or time.
    Clients get each part as a delivery of its own."""
