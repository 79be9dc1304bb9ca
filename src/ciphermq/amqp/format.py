"""The format of sealed AMQP messages: one data key for many messages, and one AES-GCM for each.

::

    body  = "CMQA" | u8 version | u8 flags | u32 length | key batch | u32 clock | u64 number
            | ciphertext | signature | u16 length of the signature

The key batch is an ordinary sealed batch. Its session key gives the messages' key, together with a
hash of the whole batch. So a receiver of the batch, who has its session key too, can't put the
messages under a batch of its own and pass for their sender.

This module has no clock and no files: callers give it times and keys.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import struct
import threading
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq._common import limits
from ciphermq.errors import BatchError, BodyRefused, MalformedBatch, UnsupportedVersion

AMQP_KEY_LIFETIME: Final = 900
"""How long, in seconds, a sender of sealed AMQP messages uses a data key. A receiver that is
removed from a rule elsewhere can keep reading for that long."""

AMQP_KEY_MESSAGES: Final = 2**24
"""Maximum messages for one data key."""

AMQP_KEY_BATCH: Final = 64 * limits.KIB
"""Maximum size of the sealed batch that carries a data key. With 32 receivers it has 40 KiB."""


MAGIC: Final = b"CMQA"
VERSION: Final = 1
SIGNED: Final = 1
"""The flag of messages with a signature of their own."""

SERVER_NAMED: Final = "amq.gen-"
"""The prefix of queue names that RabbitMQ chooses. No client can declare such a queue."""
DIRECT_REPLY: Final = "amq.rabbitmq.reply-to"
"""RabbitMQ's queue for direct replies. It adds two words to make a connection's address."""

_LABEL: Final = b"CipherMQ/2 amqp\0"
_SIGNATURE_LABEL: Final = b"\x20" * 64 + b"CipherMQ/2 amqp message\0"
_HEAD: Final = struct.Struct(">4sBBI")
_NONCE_SIZE: Final = 12
_TAG_SIZE: Final = 16
_KEY_ID_SIZE: Final = 16


class MessageKey(NamedTuple):
    """The messages' key, derived from a key batch and its session key."""

    cipher: AESGCM
    key_id: bytes
    """The first part of the ids of its messages."""


def new_session_key(size: int) -> bytes:
    """A new random session key for a key batch."""
    return secrets.token_bytes(size)


def derive(key_batch: bytes, session_key: bytes) -> MessageKey:
    """The key of the messages that name `key_batch`."""
    digest = hashlib.sha256(key_batch).digest()
    key = HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=_LABEL + digest)
    return MessageKey(AESGCM(key.derive(session_key)), digest[:_KEY_ID_SIZE])


class Plain(NamedTuple):
    """An opened message."""

    sent_ms: int
    route: bytes
    """Exchange and routing key: see `route`."""
    properties: bytes
    """The properties in AMQP's encoding."""
    content: bytes
    number: bytes


class _Forks:
    """Counts the forks that led to this process since this module was imported."""

    count = 0

    @classmethod
    def add(cls) -> None:
        cls.count += 1


os.register_at_fork(after_in_child=_Forks.add)


class DataKey:
    """Seals messages. Threads may share one; after a fork the child can't use it.

    The nonce is a clock and a number. The number alone makes it unique. The clock is there for a
    virtual machine that is started twice from one snapshot, where both would continue with the same
    number.
    """

    __slots__ = ("_cipher", "_forks", "_head", "_lock", "_next", "created_ms", "key_id")

    def __init__(
        self, key_batch: bytes, session_key: bytes, created_ms: int, *, signed: bool = False
    ) -> None:
        self._cipher, self.key_id = derive(key_batch, session_key)
        flags = SIGNED if signed else 0
        self._head = _HEAD.pack(MAGIC, VERSION, flags, len(key_batch)) + key_batch
        self._lock = threading.Lock()
        self._next = 0
        self._forks = _Forks.count
        self.created_ms = created_ms

    @property
    def head(self) -> bytes:
        """The prefix of every message under this key."""
        return self._head

    def usable(self, now_ms: int) -> bool:
        """Whether another message may be sealed with it: it is this process's own, and not too old
        or used too often."""
        return (
            self._next < AMQP_KEY_MESSAGES
            and 0 <= now_ms - self.created_ms < AMQP_KEY_LIFETIME * 1000
            and self._forks == _Forks.count
        )

    def seal(self, now_ms: int, route: bytes, properties: bytes, content: bytes) -> bytes:
        """The body of a sealed message, without its signature. `route`: exchange and routing key
        as two short strings."""
        with self._lock:
            number = self._next
            self._next = number + 1
        if self._forks != _Forks.count:
            # Parent and child would use one nonce for two messages, which reveals both.
            raise RuntimeError("a key from before the fork can't seal")
        nonce = (now_ms & 0xFFFFFFFF).to_bytes(4, "big") + number.to_bytes(8, "big")
        plaintext = b"".join(
            (now_ms.to_bytes(8, "big"), route, len(properties).to_bytes(4, "big"), properties,
             content)
        )  # fmt: skip
        return b"".join((self._head, nonce, self._cipher.encrypt(nonce, plaintext, self._head[:6])))

    def open_own(self, body: bytes) -> Plain | None:
        """Open a message that this key has sealed; return None for any other."""
        try:
            if self._head[5] & SIGNED:
                body, _ = split_signature(body)
            return open_message(MessageKey(self._cipher, self.key_id), len(self._head), body)
        except BatchError:
            return None


def is_sealed(body: bytes) -> bool:
    """Whether a body begins with the magic bytes of a sealed message."""
    return body.startswith(MAGIC)


def head_of(body: bytes) -> bytes:
    """Return the head, which all bodies under one key share. Raises `MalformedBatch`."""
    if len(body) < _HEAD.size:
        raise MalformedBatch("the message ends within its head")
    _, version, flags, length = _HEAD.unpack_from(body)
    if version != VERSION or flags & ~SIGNED:
        raise UnsupportedVersion(f"sealed AMQP messages of version {version}, flags {flags}")
    if length > AMQP_KEY_BATCH or len(body) < _HEAD.size + length + _NONCE_SIZE + _TAG_SIZE:
        raise MalformedBatch("the message is shorter than its head says")
    return body[: _HEAD.size + length]


def key_batch_of(head: bytes) -> bytes:
    """The key batch in a head."""
    return head[_HEAD.size :]


def is_signed(head: bytes) -> bool:
    """Whether the messages with this head have signatures of their own."""
    return bool(head[5] & SIGNED)


def open_message(key: MessageKey, head_size: int, body: bytes) -> Plain:
    """Open a body without signature. Raises `BodyRefused`."""
    start = head_size + _NONCE_SIZE
    if len(body) < start + _TAG_SIZE:
        raise BodyRefused("the message ends within its head")
    nonce = body[head_size:start]
    try:
        plain = key.cipher.decrypt(nonce, body[start:], body[:6])
    except InvalidTag:
        raise BodyRefused("the message can't be decrypted: some byte was changed") from None
    # Whoever sealed this knows the key, and can still be faulty.
    try:
        exchange_end = 9 + plain[8]
        key_end = exchange_end + 1 + plain[exchange_end]
        at = key_end + 4 + int.from_bytes(plain[key_end : key_end + 4], "big")
    except IndexError:
        at = len(plain) + 1
    if at > len(plain):
        raise BodyRefused("the message's content is not well formed")
    return Plain(
        int.from_bytes(plain[:8], "big"),
        plain[8:key_end],
        plain[key_end + 4 : at],
        plain[at:],
        nonce[4:],
    )


def with_signature(sealed: bytes, signature: bytes) -> bytes:
    """The whole body of a message with a signature of its own."""
    return b"".join((sealed, signature, len(signature).to_bytes(2, "big")))


def split_signature(body: bytes) -> tuple[bytes, bytes]:
    """A signed body without its signature, and the signature. Raises `MalformedBatch`."""
    length = int.from_bytes(body[-2:], "big")
    if not 0 < length <= limits.MAX_SIGNATURE or length + 2 > len(body):
        raise MalformedBatch("the message has no signature, although its head says so")
    return body[: -length - 2], body[-length - 2 : -2]


def signed_bytes(sealed: bytes) -> bytes:
    """Return the bytes that a message's signature covers."""
    return _SIGNATURE_LABEL + hashlib.sha256(sealed).digest()


def route(exchange: bytes, routing_key: bytes) -> bytes:
    """Exchange and routing key, as `DataKey.seal` takes them. Raises `ValueError`."""
    return b"".join(bytes([len(part)]) + part for part in (exchange, routing_key))


def without_chosen_part(name: str) -> str:
    """A queue's name or a reply address, with a placeholder for each word that RabbitMQ chooses.
    Only a wildcard matches the placeholder."""
    if name.startswith(SERVER_NAMED):
        return f"{SERVER_NAMED}\0"
    if name == DIRECT_REPLY or name.startswith(f"{DIRECT_REPLY}."):
        return f"{DIRECT_REPLY}.\0.\0"
    return name


def split_route(route: bytes) -> tuple[str, str]:
    """The exchange and the routing key of a route."""
    end = 1 + route[0]
    return route[1:end].decode(errors="replace"), route[end + 1 :].decode(errors="replace")
