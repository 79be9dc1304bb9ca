"""Looks for payloads, headers and their hashes in what the broker has seen, in linear time."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

from simulation.ledger import MARK, Sent

HASHES: Final = ("md5", "sha1", "sha256", "sha384", "sha512", "sha3_256", "blake2b", "blake2s")
_WORD: Final = 8
_LENGTH: Final = 2 * _WORD - 1
"""A text of this length covers a whole aligned word, wherever it stands."""


def _forms(secret: bytes) -> Iterator[bytes]:
    """The secret as it is, in hexadecimal, and in base64 at each position in a group of three."""
    yield secret
    yield secret.hex().encode()
    yield secret.hex().upper().encode()
    for skipped in range(3):
        groups = secret[skipped : len(secret) - (len(secret) - skipped) % 3]
        yield base64.b64encode(groups)
        yield base64.urlsafe_b64encode(groups)


def _secrets(sent: Sent) -> Iterator[tuple[str, bytes]]:
    if len(sent.payload) > 3 * _LENGTH:
        yield "the end", sent.payload[-_LENGTH:]
    for name in HASHES:
        yield f"the {name}", hashlib.new(name, sent.payload).digest()[:_LENGTH]


def reveals(seen: bytes, secret: bytes) -> bool:
    """Whether `seen` has the beginning of one secret, or of one of its hashes."""
    secrets = secret, *(hashlib.new(name, secret).digest() for name in HASHES)
    forms = {form for each in secrets for form in _forms(each[: _WORD + 4])}
    return any(form in seen for form in forms)


def leaks(messages: Iterable[Sent], seen: bytes) -> Iterator[str]:
    """What `seen` shows of the messages."""
    for form in dict.fromkeys(_forms(MARK)):
        if form in seen:
            yield repr(seen[seen.index(form) :][:32])
    texts = {
        form[:_LENGTH]: (what, sent)
        for sent in messages
        for what, secret in _secrets(sent)
        for form in _forms(secret)
    }
    joined = b"".join(texts)
    words: set[int] = set()
    for start in range(_WORD):
        words.update(_words(joined[start:]))
    for word in sorted(words.intersection(_words(seen))):
        part = memoryview(bytearray(_WORD)).cast("Q")
        part[0] = word
        for text, (what, sent) in texts.items():
            if part.tobytes() in text and text in seen:
                yield f"{what} of {sent}"


def _words(data: bytes) -> memoryview:
    return memoryview(data)[: len(data) - len(data) % _WORD].cast("Q")
