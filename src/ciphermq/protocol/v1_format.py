"""What ``cmq/2`` and the stored formats say about messages of CipherMQ 1.x.

A DELIVER frame or a journal record can hold such a message, TRACE takes its id, the catalog stores
a hash of that id, and ``identity.toml`` names a dialect. The core therefore knows about all four.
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
"""How every 1.x message begins, and no sealed batch."""

MAX_V1_ID: Final = 255
"""The id of a 1.x message, which PostgreSQL indexes. 1.x clients make ids of about 40
characters.
"""

ID_LABEL: Final = b"CipherMQ/2 1.x message id\0"
SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
"""JSON can encode single surrogates, UTF-8 can't."""
_NO_ID: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f]")
"""White space of any script, and control characters."""
_PLAIN_ID: Final = re.compile(rf"[!-~]{{1,{MAX_V1_ID}}}")
"""Matches nearly all ids, and only valid ones: a fast check."""


class SessionSeal(StrEnum):
    """How a session key is sealed to a receiver's X25519 key. A peer's version is configured, never
    guessed."""

    V1_4 = "ciphermq-1.4"
    """A NaCl sealed box."""
    V1_5 = "ciphermq-1.5"
    """The construction that ``ciphermq.v1.keys`` describes, with another key and nonce."""


class PayloadCipher(StrEnum):
    """The cipher for the text. 1.x uses the first; its documentation names the second."""

    CHACHA20_POLY1305 = "chacha20-poly1305"
    AES_256_GCM = "aes-256-gcm"


def is_v1(sealed: Buffer) -> bool:
    """Whether these bytes are a 1.x message and not a sealed batch."""
    return sealed[:1] == START


def check_message_id(text: str) -> str:
    """Return `text` if it is valid, or raise `MalformedBatch` with the rule that it breaks.

    The protocol sends ``Message: ID JSON``, so with a space or a line break in its id, a message
    could pass for another.
    """
    if _PLAIN_ID.fullmatch(text):
        return text
    if not text:
        raise MalformedBatch("a message_id is empty")
    if _NO_ID.search(text) or SURROGATE.search(text):
        raise MalformedBatch(
            f"the message_id {shortened(text)!r} has white space or control characters in it"
        )
    if len(text.encode()) > MAX_V1_ID:
        raise MalformedBatch(f"the message_id {shortened(text)!r} has more than {MAX_V1_ID} bytes")
    return text


def is_message_id(text: str) -> bool:
    """Whether a 1.x message may have this id."""
    try:
        return bool(check_message_id(text))
    except MalformedBatch:
        return False


def internal_id(message_id: str) -> bytes:
    """The 16 bytes that identify this message in the rest of the program.

    A hash of the id's text in the form of a UUIDv8 (RFC 9562 section 5.8). Equal texts have equal
    hashes, and none is a batch id, which is a UUIDv7. With 122 bits of SHA-256, two texts with the
    same hash occur neither by chance nor by search.
    """
    found = bytearray(hashlib.sha256(ID_LABEL + message_id.encode()).digest()[:16])
    found[6] = found[6] & 0x0F | 0x80
    found[8] = found[8] & 0x3F | 0x80
    return bytes(found)


def is_internal_id(data: bytes) -> bool:
    """Whether `data` has the form of an `internal_id`."""
    return len(data) == 16 and data[6] >> 4 == 8 and data[8] >> 6 == 2


def shortened(text: str, most: int = 64) -> str:
    """`text` for an error message: a sender's id may be a megabyte long."""
    return text if len(text) <= most else text[:most] + "…"
