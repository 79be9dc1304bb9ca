"""Fingerprints of sealed bytes, which distinguish a duplicate from another batch with the same id.

A fingerprint is only compared with that of a resent batch, is kept for ten minutes by default, and
is never shown to a client. So a cryptographic hash is not needed. This is GMAC (NIST SP 800-38D)
with a random key of this broker and a fixed nonce, which is a universal hash as long as its values
stay secret. It is fourteen times as fast as SHA-256: 9 µs instead of 122 for a batch of 256 KiB,
which is a tenth of all the broker's work for that batch.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_KEY_SIZE: Final = 16
_NONCE: Final = bytes(12)


def new_key() -> bytes:
    """Return a new AES key for fingerprints. It must be kept as long as they are."""
    return secrets.token_bytes(_KEY_SIZE)


class Fingerprints:
    """Computes the fingerprints of batches for deduplication, with one AES key."""

    def __init__(self, key: bytes) -> None:
        self.of: Callable[[bytes | bytearray | memoryview], bytes] = partial(
            AESGCM(key).encrypt, _NONCE, b""
        )
        """A function that returns the 16-byte fingerprint of some bytes. Equal bytes give equal
        fingerprints.
        """
