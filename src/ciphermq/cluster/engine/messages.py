"""Converts between a sealed batch with its state and an AMQP message in RabbitMQ.

The message's body is the sealed batch. All its metadata is in one header, as JSON,
so that a person can read it on RabbitMQ's management page.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic

from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.limits import MAX_BATCH_MESSAGES
from ciphermq.protocol import bitmap
from ciphermq.protocol.bitmap import Levels
from ciphermq.protocol.envelope import MAX_TIME_MS
from ciphermq.protocol.topology import DeadInfo
from ciphermq.server.broker.history import DeliveryHistory
from ciphermq.server.broker.packing import pack
from ciphermq.server.broker.queues import UNTIL_DUE, QueueEntry
from ciphermq.server.engine.interface import PublishRequest

HEADER: Final = "ciphermq"
_MOVED: Final = "ciphermq-moved"
"""The AMQP header that marks a batch that a client may have received before, although RabbitMQ
doesn't flag it as redelivered. Such a batch is a republished copy, or was moved here from a
journal.
"""
_AFTER: Final = "ciphermq-after"
"""The header with the id of the previous batch that the same sender sent to the same queues."""
_TO: Final = "ciphermq-to"
"""The header with the queues to which a delayed batch goes when it is due."""
_PERSISTENT: Final = 2
_MAX_EXPIRATION_MS: Final = 315_360_000_000
"""The longest message expiration that RabbitMQ accepts: ten years. Given a longer one, RabbitMQ
would close the channel that all senders share. So a batch that lives longer is published without an
expiration, and a server checks its expiry when it reads the batch.
"""
_ROUTES: Final = frozenset({"CC", "BCC"})


class BatchState(msgspec.Struct, frozen=True, omit_defaults=True):
    """A batch's metadata and delivery state, which travel in a header of its AMQP message.

    With this header, a server needn't parse the batch itself. A field that names some of the
    batch's messages is an encoded bitmap, with one bit for each message.
    """

    id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]
    sender: str
    messages: Annotated[int, msgspec.Meta(ge=1, le=MAX_BATCH_MESSAGES)]
    published_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_TIME_MS)]
    routing_key: str = ""
    expires_ms: int = 0
    live: bytes = b""
    """The bitmap of the messages that are still in the queue."""
    placed_ms: int = 0
    """When the batch entered its queue, or 0 if that was when it was published."""
    tries: dict[int, bytes] = {}
    """The messages' counts of failed delivery attempts. Each key is a count, and its value is the
    bitmap of the messages that have that count.
    """
    losses: dict[int, bytes] = {}
    """How often each message was unacked when its consumer crashed. Each key is a number of
    crashes, and its value is the bitmap of the messages that have that number.
    """
    dead: DeadInfo | None = None
    due_ms: int = 0
    """When the batch's messages may be delivered, or 0 for at once."""
    backs_off: bool = False
    """Whether `due_ms` is the end of a back-off before a retry. If not, any delay is one that the
    sender asked for.
    """


_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(BatchState).decode


def published(request: PublishRequest, now: int) -> BatchState:
    """Return the state of a new batch."""
    header = request.header
    return BatchState(
        id=header.batch_id.hex(),
        sender=request.client,
        messages=header.count,
        published_ms=now,
        routing_key=header.routing_key,
        expires_ms=header.expires_ms,
        due_ms=request.due_ms if request.due_ms > now else 0,
    )


def state_of(entry: QueueEntry, offset_ms: int = 0) -> BatchState:
    """Return the present state of a batch that a server has in memory.

    The server keeps the end of a retry delay on its monotonic clock, but the state needs a time of
    day. `offset_ms` is the difference: the time of day minus the monotonic time.
    """
    batch, history = entry.batch, entry.history
    held_back = entry.queue.held_back.get(entry, {})
    all_held_back = sum(bits.bit_count() for bits in held_back.values()) == entry.live.bit_count()
    until_ms = min(held_back, default=0)
    if until_ms:
        until_ms = entry.due_ms if until_ms == UNTIL_DUE else until_ms + offset_ms
    return BatchState(
        id=batch.batch_id.hex(),
        sender=batch.sender,
        messages=batch.count,
        published_ms=batch.published_ms,
        routing_key=batch.routing_key,
        expires_ms=batch.expires_ms,
        live=bitmap.encode(entry.live, batch.count),
        placed_ms=history.placed_ms if history else 0,
        tries=_levels(history.attempts if history else {}, entry),
        losses=_levels(entry.crashes, entry),
        dead=entry.dead,
        due_ms=until_ms if all_held_back else 0,
        backs_off=all_held_back and entry in entry.queue.retried,
    )


def is_unchanged(entry: QueueEntry, state: BatchState, now: int) -> bool:
    """Return whether a batch still has the `state` with which RabbitMQ delivered it."""
    if 0 < state.due_ms <= now:
        state = msgspec.structs.replace(state, due_ms=0, backs_off=False)
    return state_of(entry) == state


def _levels(levels: Levels, entry: QueueEntry) -> dict[int, bytes]:
    return {
        times: bitmap.encode(here, entry.batch.count)
        for times, bits in sorted(levels.items())
        if (here := bits & entry.live)
    }


def history_of(state: BatchState, *, redelivered: bool) -> DeliveryHistory | None:
    """Return the delivery history for a batch's entry, or None if the batch has none.

    `redelivered` says that the batch may have been delivered before.
    """
    if not redelivered and state == _without_history(state):
        return None
    tries = _decoded(state.tries, state.messages)
    given = dict(tries)
    if redelivered and not given:
        given = {1: bitmap.decode(state.live, state.messages)}
    losses = _decoded(state.losses, state.messages) or None
    return DeliveryHistory(
        state.placed_ms, state.dead, tries, given, losses, state.due_ms, backs_off=state.backs_off
    )


def _without_history(state: BatchState) -> BatchState:
    return msgspec.structs.replace(state, placed_ms=0, tries={}, losses={}, dead=None, due_ms=0)


def _decoded(encoded: dict[int, bytes], count: int) -> Levels:
    return {times: bitmap.decode(bits, count) for times, bits in encoded.items()}


def stored_fields(state: BatchState, size: int) -> tuple[int, str, str, int, int, int]:
    """Return the arguments for a `StoredBatch`, except its first one, the sequence number."""
    return (
        int(state.id, 16),
        state.sender,
        state.routing_key,
        state.messages,
        state.expires_ms,
        pack(state.published_ms, size),
    )


def properties(
    state: BatchState,
    message_id: str,
    *,
    expires_in_ms: int | None,
    copies: list[str],
    moved: bool = False,
    after: str = "",
    to: Sequence[str] = (),
) -> Basic.Properties:
    """Return the AMQP properties for a batch's message.

    - `message_id` must be unique among the unconfirmed messages.
    - `expires_in_ms` is when RabbitMQ should expire the message, or None for never.
    - `copies` names further queues that get the message, through RabbitMQ's CC header.
    - `moved` says that a client may have received the batch before. That is possible if the batch
      was moved here from another engine, or if a server is publishing it again.
    - `after` is the id of the sender's previous batch to the same queues.
    - `to` are the queues to which a delayed batch goes when it is due.
    """
    headers: dict[str, Any] = {HEADER: _encode(state).decode()}
    if copies:
        headers["CC"] = list(copies)
    if moved:
        headers[_MOVED] = True
    if after:
        headers[_AFTER] = after
    if to:
        headers[_TO] = list(to)
    if expires_in_ms is not None and expires_in_ms > _MAX_EXPIRATION_MS:
        expires_in_ms = None
    return Basic.Properties(
        app_id="ciphermq",
        content_type="application/octet-stream",
        delivery_mode=_PERSISTENT,
        message_id=message_id,
        expiration=None if expires_in_ms is None else str(expires_in_ms),
        headers=headers,
    )


def was_delivered(message: DeliveredMessage) -> bool:
    """Return whether a message may have been delivered before."""
    headers = message.header.properties.headers or {}
    return bool(message.redelivered) or _MOVED in headers


def sent_after(message: DeliveredMessage) -> str:
    """Return the id of the previous batch of this message's sender, or "" if it is unknown."""
    return str((message.header.properties.headers or {}).get(_AFTER, ""))


def bound_for(found: Basic.Properties) -> list[str]:
    """Return the queues to which a delayed batch goes when it is due."""
    names = (found.headers or {}).get(_TO)
    return [str(name) for name in names] if isinstance(names, list) else []


def foreign_properties(found: Basic.Properties, message_id: str) -> Basic.Properties:
    """Return the AMQP properties for republishing a message that is not a CipherMQ batch.

    Properties that would make RabbitMQ reroute, expire or refuse the message are left out.
    """
    headers = {name: value for name, value in (found.headers or {}).items() if name not in _ROUTES}
    return Basic.Properties(
        content_type=found.content_type,
        content_encoding=found.content_encoding,
        correlation_id=found.message_id or found.correlation_id,
        delivery_mode=_PERSISTENT,
        headers=headers,
        message_id=message_id,
    )


def expired_in(found: Basic.Properties) -> str:
    """Return the queue in which a message has expired."""
    deaths = (found.headers or {}).get("x-death")
    first = deaths[0] if isinstance(deaths, list) and deaths else None
    return str(first.get("queue")) if isinstance(first, dict) else ""


def read(found: Basic.Properties) -> BatchState | None:
    """Return the batch's state from a message's properties, or None if there is none.

    A message without a valid state was not published by a CipherMQ server.
    """
    text = (found.headers or {}).get(HEADER)
    if not isinstance(text, str | bytes):
        return None
    try:
        return _decode(text)
    except UNDECODABLE:
        return None
