"""The cryptographic suites a receiver's key can have.

A suite names the key encapsulation mechanism (KEM). Everything else is fixed: HPKE base mode (RFC
9180) with HKDF-SHA256 and AES-256-GCM. The sizes are in this module, which has no cryptography,
because the batch codec and the broker need them to find where each part ends.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

SESSION_KEY_SIZE: Final = 32
TAG_SIZE: Final = 16


class Suite(IntEnum):
    """The suites by their numbers on the wire, which are never reused."""

    MLKEM768_X25519 = 1
    """The default suite. It is a hybrid, and stays secure as long as either ML-KEM-768 or X25519 is
    unbroken.
    """
    X25519 = 2
    P256 = 3
    """The suite for keys on hardware tokens, which support only the NIST curves. It has no hybrid
    variant, because the Internet-Draft that specifies MLKEM768-P256 is still changing.
    """

    @property
    def public_key_size(self) -> int:
        """The size of a public key in bytes.

        A hybrid key is ML-KEM's 1184 bytes and X25519's 32. An X25519 key is raw, and a P-256 key
        is an uncompressed point.
        """
        return _SIZES[self][0]

    @property
    def private_key_size(self) -> int:
        """The size of a stored private key in bytes.

        A hybrid key is ML-KEM's 64-byte seed and X25519's 32 bytes. An X25519 key is raw, and a
        P-256 key is a scalar.
        """
        return _SIZES[self][1]

    @property
    def wrap_size(self) -> int:
        """Size of a wrapped session key in bytes: encapsulation, encrypted key and tag."""
        return _SIZES[self][2] + SESSION_KEY_SIZE + TAG_SIZE


_SIZES: Final = {
    Suite.MLKEM768_X25519: (1184 + 32, 64 + 32, 1088 + 32),
    Suite.X25519: (32, 32, 32),
    Suite.P256: (65, 32, 65),
}
DEFAULT_SUITE: Final = Suite.MLKEM768_X25519
