"""The little that the core must know about messages of CipherMQ 1.x.

A PUBLISH frame, a DELIVER frame or a journal record can hold such a message. TRACE takes its id,
the catalog stores a hash of that id, and ``identity.toml`` names a 1.x dialect.
Parsing, sealing and opening are in the extension ``ciphermq.v1``.
"""

from __future__ import annotations

import hashlib
import re
from enum import StrEnum
from typing import Final

from ciphermq.errors import MalformedBatch
from ciphermq.protocol.envelope import Buffer

START: Final = b"{"
"""The first byte of every 1.x message. No sealed batch begins with it."""

MAX_V1_ID: Final = 255
"""The maximum length of a 1.x message's id. There is a limit because PostgreSQL has to index the
id. 1.x clients make ids of about 40 characters.
"""

ID_LABEL: Final = b"CipherMQ/2 1.x message id\0"
SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
"""Matches a lone surrogate, which JSON can encode but UTF-8 can't."""
_FORBIDDEN_IN_ID: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f]")
"""Matches what an id must not contain: white space of any script, and control characters."""
_PLAIN_ID: Final = re.compile(rf"[!-~]{{1,{MAX_V1_ID}}}")
"""A fast first check for 1.x message ids. It matches nearly all valid ids, and no invalid id."""


class SessionSeal(StrEnum):
    """The ways in which 1.x encrypts a session key for a receiver. They differ by 1.x version.

    A peer's version comes from the configuration, and is never guessed.
    """

    V1_4 = "ciphermq-1.4"
    """The session key is sealed in a NaCl sealed box."""
    V1_5 = "ciphermq-1.5"
    """The session key is sealed as ``ciphermq.v1.keys`` describes. The encryption key and the nonce
    are derived differently from those in 1.4.
    """


class PayloadCipher(StrEnum):
    """The cipher of a 1.x payload. 1.x uses ChaCha20-Poly1305, though its manual says AES-GCM."""

    CHACHA20_POLY1305 = "chacha20-poly1305"
    AES_256_GCM = "aes-256-gcm"


def is_v1(sealed: Buffer) -> bool:
    """Return whether these bytes are a 1.x message, as opposed to a sealed batch."""
    return sealed[:1] == START


def check_message_id(text: str) -> str:
    """Return `text` if it is a valid 1.x message id, or raise `MalformedBatch`.

    The 1.x protocol sends ``Message: ID JSON``. So a message with a space or a line break in its id
    could pass for another message.
    """
    if _PLAIN_ID.fullmatch(text):
        return text
    if not text:
        raise MalformedBatch("a message_id is empty")
    if _FORBIDDEN_IN_ID.search(text) or SURROGATE.search(text):
        raise MalformedBatch(
            f"the message_id {shortened(text)!r} has white space or control characters in it"
        )
    if len(text.encode()) > MAX_V1_ID:
        raise MalformedBatch(f"the message_id {shortened(text)!r} has more than {MAX_V1_ID} bytes")
    return text


def is_message_id(text: str) -> bool:
    """Return whether `text` is a valid id for a 1.x message."""
    try:
        return bool(check_message_id(text))
    except MalformedBatch:
        return False


def internal_id(message_id: str) -> bytes:
    """Return the 16 bytes that identify a 1.x message in the rest of the program.

    The result is a hash of the id's text in the form of a UUIDv8 (RFC 9562 section 5.8). It can't
    equal a batch id, which is a UUIDv7. It has 122 bits of SHA-256, so two ids won't collide by
    chance, and a collision is impractical to search for.
    """
    found = bytearray(hashlib.sha256(ID_LABEL + message_id.encode()).digest()[:16])
    found[6] = found[6] & 0x0F | 0x80
    found[8] = found[8] & 0x3F | 0x80
    return bytes(found)


def is_internal_id(data: bytes) -> bool:
    """Return whether `data` has the form of an `internal_id`."""
    return len(data) == 16 and data[6] >> 4 == 8 and data[8] >> 6 == 2


def shortened(text: str, most: int = 64) -> str:
    """Truncate `text` for an error message, because a sender's id may be a megabyte long."""
    return text if len(text) <= most else text[:most] + "…"
