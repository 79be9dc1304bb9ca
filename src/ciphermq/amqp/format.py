"""The format of sealed AMQP messages, which are encrypted one by one with a shared AES-GCM key.

::

    body  = "CMQA" | u8 version | u8 flags | u32 length | key batch | nonce
            | ciphertext | signature | u16 length of the signature
    nonce = 9 random bytes | u24 counter

The *data key* is the symmetric key that encrypts the messages. The *key batch* carries it to the
receivers, and is an ordinary sealed batch. The data key is derived from the batch's session key and
a hash of the whole batch. A receiver of the batch knows the session key too. The hash keeps that
receiver from attaching the messages to a batch of its own, and so posing as their sender.

This module has no clock and no files: callers give it times and keys.
"""

from __future__ import annotations

import hashlib
import os
import struct
import threading
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq._common import limits
from ciphermq._common.process.process_mark import this_process
from ciphermq.errors import BatchError, BodyRefused, MalformedBatch, UnsupportedVersion

AMQP_KEY_LIFETIME: Final = 900
"""How long, in seconds, a sender of sealed AMQP messages uses one encryption key (data key).

A receiver that has lost its right to read the messages may still have the current key. So it can
decrypt new messages for up to this long.
"""

AMQP_KEY_MESSAGES: Final = 16_000_000
"""After how many messages a sender replaces its data key (the sender's current AES key).

Threads that have fetched the key just before this limit still use it. So the limit stays well below
the 2**24 values of the nonce's counter.
"""

AMQP_KEY_BATCH: Final = 64 * limits.KIB
"""The maximum size of the sealed batch that carries a data key to its receivers.

A data key is the AES key with which a sender encrypts many AMQP messages. For 32 receivers, the
batch has 40 KiB.
"""


MAGIC: Final = b"CMQA"
VERSION: Final = 1
SIGNED: Final = 1
"""The bit in a sealed body's flags which says that the message has its own signature."""

SERVER_NAMED: Final = "amq.gen-"
"""The prefix of queue names that RabbitMQ chooses. No client can declare such a queue."""
DIRECT_REPLY: Final = "amq.rabbitmq.reply-to"
"""RabbitMQ's pseudo-queue for direct replies. A connection's reply address is this name followed by
two generated, dot-separated words.
"""

_LABEL: Final = b"CipherMQ/2 amqp\0"
_SIGNATURE_LABEL: Final = b"\x20" * 64 + b"CipherMQ/2 amqp message\0"
_HEAD: Final = struct.Struct(">4sBBI")
_NONCE_SIZE: Final = 12
_COUNTER_SIZE: Final = 3
_LAST_COUNT: Final = 256**_COUNTER_SIZE - 1
_TAG_SIZE: Final = 16
_KEY_ID_SIZE: Final = 16


class MessageKey(NamedTuple):
    """An AES-GCM key that encrypts many messages, together with the key's id.

    Receivers derive the key from a secret that is encrypted for them. Every message carries that
    secret, in a sealed batch.
    """

    cipher: AESGCM
    key_id: bytes
    """The key's id. It is the first part of the id of each message that this key encrypts."""


def derive(key_batch: bytes, session_key: bytes) -> MessageKey:
    """Derive the AES key for AMQP messages from a sealed batch and that batch's session key.

    Each message that is encrypted with the derived key includes a copy of `key_batch`.
    """
    digest = hashlib.sha256(key_batch).digest()
    key = HKDF(algorithm=hashes.SHA256(), length=32, salt=None, info=_LABEL + digest)
    return MessageKey(AESGCM(key.derive(session_key)), digest[:_KEY_ID_SIZE])


class Plain(NamedTuple):
    """An opened message."""

    sent_ms: int
    route: bytes
    """The exchange and the routing key, encoded by the function `route`."""
    properties: bytes
    """The properties in AMQP's encoding."""
    content: bytes
    number: bytes
    """The last eight bytes of the nonce, with which the message's id ends."""


class DataKey:
    """A key that seals many messages. Threads may share it, but a forked child process can't use
    it.

    Each nonce consists of fresh random bytes from the kernel, and a counter. Within one process,
    the counter makes nonces and ids unique. But a machine can be resumed several times from one
    snapshot, and no copy can notice that. The copies then share the key and the counter, so only
    the random bytes keep their nonces apart.
    """

    __slots__ = ("_cipher", "_head", "_lock", "_next", "_owner", "created_ms", "key_id")

    def __init__(
        self, key_batch: bytes, session_key: bytes, created_ms: int, *, signed: bool = False
    ) -> None:
        self._cipher, self.key_id = derive(key_batch, session_key)
        flags = SIGNED if signed else 0
        self._head = _HEAD.pack(MAGIC, VERSION, flags, len(key_batch)) + key_batch
        self._lock = threading.Lock()
        self._next = 0
        self._owner = this_process()
        self.created_ms = created_ms

    @property
    def head(self) -> bytes:
        """The bytes that begin every message that this key seals: a header and the sealed key."""
        return self._head

    def usable(self, now_ms: int) -> bool:
        """Return whether the key may seal another message.

        The result is false if the key is too old, has sealed too many messages, or was made before
        this process was forked.
        """
        return (
            self._next < AMQP_KEY_MESSAGES
            and 0 <= now_ms - self.created_ms < AMQP_KEY_LIFETIME * 1000
            and not self._owner.is_inherited()
        )

    def seal(self, now_ms: int, route: bytes, properties: bytes, content: bytes) -> bytes:
        """Encrypt a message, and return the sealed body without a signature. `route` holds the
        exchange and the routing key as two short strings.
        """
        if self._owner.is_inherited():
            # This key was made before a fork, so parent and child have the same counter. An id has
            # only 40 random bits. If many workers shared a key, two messages could get the same id,
            # and a receiver that drops duplicates would lose one of them.
            raise RuntimeError("a key from before the fork can't seal")
        with self._lock:
            # A caller may hold on to a key that is no longer `usable`. The counter then stays at
            # its last value, and the random bytes alone keep the nonces apart.
            count = min(self._next, _LAST_COUNT)
            self._next += 1
        # Random bytes that were drawn ahead would be part of a snapshot, so we ask for each nonce.
        nonce = os.urandom(_NONCE_SIZE - _COUNTER_SIZE) + count.to_bytes(_COUNTER_SIZE, "big")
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
    """Return the prefix that all bodies under one key share: the header and the sealed key.

    Raises `MalformedBatch`.
    """
    if len(body) < _HEAD.size:
        raise MalformedBatch("the message ends within its head")
    _, version, flags, length = _HEAD.unpack_from(body)
    if version != VERSION or flags & ~SIGNED:
        raise UnsupportedVersion(f"sealed AMQP messages of version {version}, flags {flags}")
    if length > AMQP_KEY_BATCH or len(body) < _HEAD.size + length + _NONCE_SIZE + _TAG_SIZE:
        raise MalformedBatch("the message is shorter than its head says")
    return body[: _HEAD.size + length]


def key_batch_of(head: bytes) -> bytes:
    """Return the sealed batch inside `head`, which is a result of `head_of`.

    Receivers derive from that batch the key with which they decrypt the message.
    """
    return head[_HEAD.size :]


def is_signed(head: bytes) -> bool:
    """Return whether the messages that begin with `head` have signatures of their own."""
    return bool(head[5] & SIGNED)


def open_message(key: MessageKey, head_size: int, body: bytes) -> Plain:
    """Decrypt a sealed body from which any signature has been removed. Raises `BodyRefused`."""
    start = head_size + _NONCE_SIZE
    if len(body) < start + _TAG_SIZE:
        raise BodyRefused("the message ends within its head")
    nonce = body[head_size:start]
    try:
        plain = key.cipher.decrypt(nonce, body[start:], body[:6])
    except InvalidTag:
        raise BodyRefused("the message can't be decrypted: some byte was changed") from None
    # Decryption proves only that the sender knew the key. The content can still be malformed.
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
    """Append a signature and its length to a sealed body."""
    return b"".join((sealed, signature, len(signature).to_bytes(2, "big")))


def split_signature(body: bytes) -> tuple[bytes, bytes]:
    """Split a signed body into the sealed part and the signature. Raises `MalformedBatch`."""
    length = int.from_bytes(body[-2:], "big")
    if not 0 < length <= limits.MAX_SIGNATURE or length + 2 > len(body):
        raise MalformedBatch("the message has no signature, although its head says so")
    return body[: -length - 2], body[-length - 2 : -2]


def signed_bytes(sealed: bytes) -> bytes:
    """Return the bytes that a message's signature covers."""
    return _SIGNATURE_LABEL + hashlib.sha256(sealed).digest()


def route(exchange: bytes, routing_key: bytes) -> bytes:
    """Encode an exchange and a routing key for `DataKey.seal`. Raises `ValueError`."""
    return b"".join(bytes([len(part)]) + part for part in (exchange, routing_key))


def without_chosen_part(name: str) -> str:
    """Replace the random parts of a RabbitMQ-generated queue name or reply address by placeholders.

    The result is compared with other names and with configured patterns. Each placeholder is a NUL
    character, so only a wildcard in a pattern matches it.
    """
    if name.startswith(SERVER_NAMED):
        return f"{SERVER_NAMED}\0"
    if name == DIRECT_REPLY or name.startswith(f"{DIRECT_REPLY}."):
        return f"{DIRECT_REPLY}.\0.\0"
    return name


def split_route(route: bytes) -> tuple[str, str]:
    """Decode a route into its exchange and its routing key."""
    end = 1 + route[0]
    return route[1:end].decode(errors="replace"), route[end + 1 :].decode(errors="replace")
