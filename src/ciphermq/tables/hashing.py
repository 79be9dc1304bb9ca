"""The keyed hash of the tables.

Clients choose the ids that are used as keys. A client that knew the hash function could choose ids
that all collide, and so make every search slow (hash flooding). So the hash has a random secret,
which is stored only in the table's file.

The hash function is AES: without the secret, nobody can tell encrypted blocks from random numbers.
OpenSSL encrypts a block in a quarter of the time that `hashlib.blake2b` takes, and a thousand
blocks at once in a few nanoseconds each.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from ciphermq.errors import UsageError

_BLOCK: Final = 16
"""The size in bytes of an AES block, which is also the size of a hash."""
_blocks: Final = struct.Struct(f"{_BLOCK}s").iter_unpack


class KeyHash:
    """Computes the secret-keyed hash of a table's keys, which all have the same size."""

    def __init__(self, secret: bytes, key_size: int) -> None:
        # ECB encrypts each block independently. That is intended: equal keys must have equal
        # hashes.
        self._encrypt = Cipher(algorithms.AES(secret), modes.ECB()).encryptor().update  # noqa: S305
        self._size = key_size

    def one(self, key: bytes) -> bytes:
        """Return the hash of a key."""
        if len(key) == self._size == _BLOCK:
            return self._encrypt(key)
        return self.many([key])[0]

    def many(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the hash of each key."""
        if set(map(len, keys)) - {self._size}:
            raise UsageError(f"the keys of this table have {self._size} bytes each")
        if self._size == _BLOCK:
            return [digest for (digest,) in _blocks(self._encrypt(b"".join(keys)))]
        # A key that is not exactly one AES block long is encrypted block by block, each block
        # combined with the previous result (CBC-MAC). CBC-MAC is safe only for inputs of one
        # length, which holds because all keys of a table have the same size.
        state = bytes(_BLOCK * len(keys))
        for at in range(0, self._size, _BLOCK):
            parts = [key[at : at + _BLOCK].ljust(_BLOCK, b"\0") for key in keys]
            state = self._encrypt(_xor(state, b"".join(parts)))
        return [digest for (digest,) in _blocks(state)]


def _xor(one: bytes, other: bytes) -> bytes:
    number = int.from_bytes(one, "little") ^ int.from_bytes(other, "little")
    return number.to_bytes(len(one), "little")
