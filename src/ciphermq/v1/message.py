"""A message of CipherMQ 1.x: the envelope kind ``ciphermq-1``, without any cryptography.

The envelope is the JSON text that the sender published, byte for byte, with unknown members::

    {"message_id": "sender_1-1a2b3c4d-receiver_1",
     "receiver_client_id": "receiver_1",
     "enc_session_key": BASE64,
     "nonce": BASE64,
     "ciphertext": BASE64,
     "tag": BASE64,                 1.4.0 only; later, or if empty, the tag ends the ciphertext
     "sent_time": ...,              and whatever else a client adds
    }

It begins with ``{``, and a sealed batch with ``CMQ2``, so the first byte identifies the kind.

Nothing in it is signed or bound: anyone who can publish can write any id, receiver and time. The
checks here only keep one client's text from harming another. The message is one line, so it can't
pass for several; its id is one word, so it can be in the middle of a line; no member is repeated,
so all readers read the same.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

import msgspec

from ciphermq.errors import BatchTooLarge, MalformedBatch, UsageError
from ciphermq.protocol.envelope import HASH_SIZE, Buffer, Header
from ciphermq.protocol.v1_format import (
    SURROGATE,
    PayloadCipher,
    SessionSeal,
    check_message_id,
    internal_id,
)
from ciphermq.v1.limits import MAX_V1_BATCH, MAX_V1_MESSAGE

_MEMBERS: Final = ("message_id", "receiver_client_id", "enc_session_key", "nonce", "ciphertext")
_TAG: Final = "tag"
_SENT_TIME: Final = "sent_time"
_EXCHANGE: Final = "exchange"
_ROUTING_KEY: Final = "routing_key"


class Dialect(msgspec.Struct, frozen=True):
    """How a 1.x peer encrypts."""

    seal: SessionSeal
    cipher: PayloadCipher = PayloadCipher.CHACHA20_POLY1305
    separate_tag: bool = False
    """Whether sealed messages have their tag in a member of its own (1.4.0). Received ones show
    it."""


class V1Message(msgspec.Struct, frozen=True):
    """A parsed message, still encrypted."""

    message_id: str
    receiver: str
    """The ``receiver_client_id``."""
    enc_session_key: str
    nonce: str
    ciphertext: str
    tag: str | None
    sent_time: str | None
    exchange: str | None
    """The exchange, for a sender that can't name it otherwise: a client of ``cmq/2``, whose PUBLISH
    names none. 1.x knows neither this member nor the next."""
    routing_key: str | None
    text: bytes
    """The envelope: the JSON as received, without surrounding white space."""


def parse(data: Buffer) -> V1Message:
    """Parse a message; `MalformedBatch` or `BatchTooLarge` when it is invalid."""
    if len(data) > MAX_V1_MESSAGE:
        raise BatchTooLarge(f"a message of {len(data)} bytes; {MAX_V1_MESSAGE} at most")
    raw = bytes(data).strip(b" \t")
    try:
        text = raw.decode()
    except UnicodeDecodeError as error:
        raise MalformedBatch(f"the message is not UTF-8: {error.reason}") from error
    # Not only \n: some clients split lines at every line break of Unicode.
    if text.splitlines() != [text]:
        raise MalformedBatch("the message is empty or has a line break in it")
    members = _members(text)
    message_id, receiver, enc_session_key, nonce, ciphertext = (
        _text_of(members, name) for name in _MEMBERS
    )
    tag = None if members.get(_TAG) is None else _text_of(members, _TAG)
    sent_time = members.get(_SENT_TIME)
    return V1Message(
        check_message_id(message_id),
        receiver,
        enc_session_key,
        nonce,
        ciphertext,
        tag or None,
        sent_time if isinstance(sent_time, str) else None,
        _text_or_none(members, _EXCHANGE),
        _text_or_none(members, _ROUTING_KEY),
        raw,
    )


def stored_id(data: Buffer) -> tuple[str, bytes]:
    """The id of a stored message, and its text; raises as `parse`.

    This is faster than `parse`, which checked every member when the message arrived. In ASCII that
    msgspec accepts, the only line breaks are \\n and \\r.
    """
    raw = bytes(data).strip(b" \t")
    if raw.isascii() and b"\n" not in raw and b"\r" not in raw:
        try:
            return check_message_id(_STORED.decode(raw).message_id), raw
        except (msgspec.MsgspecError, RecursionError):
            pass  # `parse` explains the error, or accepts the message
    found = parse(raw)
    return found.message_id, found.text


def split(data: Buffer) -> list[bytes]:
    """Split a ``publish_batch`` into its messages, as they are in the array and not yet parsed.

    Raises `MalformedBatch` if it is no array or an empty one, and `BatchTooLarge` for too many
    messages.
    """
    try:
        if bytes(data).count(b",") > _MAX_UNCHECKED_COMMAS and _has_too_many(data):
            raise BatchTooLarge(f"too many messages at once; {MAX_V1_BATCH} at most")
        found = _BATCH.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedBatch(f"not an array of messages: {error}") from error
    if not found:
        raise MalformedBatch("the array of messages is empty")
    if len(found) > MAX_V1_BATCH:
        raise BatchTooLarge(f"{len(found)} messages at once; {MAX_V1_BATCH} at most")
    return [bytes(each) for each in found]


def build(
    *,
    message_id: str,
    receiver: str,
    enc_session_key: str,
    nonce: str,
    ciphertext: str,
    tag: str | None = None,
    sent_time: str | None = None,
    others: Mapping[str, Any] | None = None,
) -> bytes:
    """Return a message's JSON, in ASCII. Raises `UsageError` if `parse` would not accept it.

    `others` are further members, which receivers may ignore.
    """
    members = {
        **dict(
            zip(_MEMBERS, (message_id, receiver, enc_session_key, nonce, ciphertext), strict=True)
        ),
        **({} if tag is None else {_TAG: tag}),
        **({} if sent_time is None else {_SENT_TIME: sent_time}),
    }
    if others and not members.keys().isdisjoint(others):
        raise UsageError(f"{sorted(members.keys() & others.keys())} are a message's own members")
    try:
        data = json.dumps({**members, **(others or {})}, allow_nan=False).encode()
        parse(data)
    except (TypeError, ValueError, RecursionError, MalformedBatch, BatchTooLarge) as error:
        raise UsageError(f"this can't be a message of CipherMQ 1.x: {error}") from error
    return data


def header(
    message: V1Message, *, client: str, exchange: str, routing_key: str, now_ms: int
) -> Header:
    """The header that an engine needs to store a message of `client`, as for a batch of one."""
    return Header(
        sender=client,
        certificate_sha256=bytes(HASH_SIZE),
        batch_id=internal_id(message.message_id),
        created_ms=now_ms,
        expires_ms=0,
        exchange=exchange,
        routing_key=routing_key,
        count=1,
        commitment=bytes(HASH_SIZE),
        receivers=(),
    )


class _Stored(msgspec.Struct):
    message_id: str


_STORED: Final = msgspec.json.Decoder(_Stored)
_BATCH: Final = msgspec.json.Decoder(list[msgspec.Raw])
_MAX_UNCHECKED_COMMAS: Final = 20 * MAX_V1_BATCH
"""A line can hold six million one-byte items, whose list would take 400 MB before it is refused."""


@cache
def _overlong_batch() -> msgspec.json.Decoder[Any]:
    """A decoder that needs one item more than a batch may have, and skips the others. Making it
    takes 0.1 s, so only a line with very many commas does."""
    items = [(f"item{number}", msgspec.Raw) for number in range(MAX_V1_BATCH + 1)]
    return msgspec.json.Decoder(msgspec.defstruct("OverlongBatch", items, array_like=True))


def _has_too_many(data: Buffer) -> bool:
    try:
        _overlong_batch().decode(data)
    except msgspec.ValidationError:
        return False
    return True


def _members(text: str) -> dict[str, Any]:
    try:
        found = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise MalformedBatch(f"the message is not JSON: {error}") from error
    if not isinstance(found, dict):
        raise MalformedBatch("the message is not a JSON object")
    return found


def _once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """An object's members. A repeated name is an error, since readers could choose different
    values."""
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("a member stands in it twice")
    return members


def _no_number(name: str) -> None:
    raise ValueError(f"{name} is no number of JSON's")


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_once, parse_constant=_no_number)


def _text_or_none(members: Mapping[str, Any], name: str) -> str | None:
    value = members.get(name)
    return value if isinstance(value, str) else None


def _text_of(members: Mapping[str, Any], name: str) -> str:
    value = members.get(name)
    if not isinstance(value, str):
        raise MalformedBatch(
            f"the message's {name!r} is {'missing' if name not in members else 'not text'}"
        )
    if not value.isascii() and SURROGATE.search(value):
        raise MalformedBatch(f"the message's {name!r} has half of a character in it")
    return value
