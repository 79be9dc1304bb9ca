"""Removes the OAEP padding on the host, for tokens that can't do it themselves.

A token that lacks CKM_RSA_PKCS_OAEP may still offer the plain RSA operation (CKM_RSA_X_509), as
OpenSC before 0.23 does for smart cards. Its result is the padded message of RFC 8017, section
7.1.2, with SHA-1 and an empty label::

    00 | masked seed, 20 bytes | masked block: SHA-1 of the label | 00 … 00 | 01 | message
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

_HASH_SIZE: Final = 20
_LABEL_HASH: Final = hashlib.sha1(b"", usedforsecurity=False).digest()


def unpadded(block: bytes) -> bytes:
    """Return the message in the padded `block`, which is as long as the RSA modulus.

    Raises `ValueError` if the padding is wrong.
    """
    seed_at, data_at = 1, 1 + _HASH_SIZE
    masked = block[data_at:]
    seed = _xor(block[seed_at:data_at], _mask(masked, _HASH_SIZE))
    data = _xor(masked, _mask(seed, len(masked)))
    rest = data[_HASH_SIZE:].lstrip(b"\0")
    # All faults give the same error, because an attacker who could tell them apart could decrypt
    # messages (Manger, 2001).
    good = hmac.compare_digest(data[:_HASH_SIZE], _LABEL_HASH)
    if not (good & (block[:1] == b"\0") & (rest[:1] == b"\1")):
        raise ValueError("this is not padded with OAEP")
    return rest[1:]


def _mask(seed: bytes, size: int) -> bytes:
    """MGF1 with SHA-1 (RFC 8017, appendix B.2.1)."""
    blocks = (
        hashlib.sha1(seed + number.to_bytes(4, "big"), usedforsecurity=False).digest()
        for number in range(-(-size // _HASH_SIZE))
    )
    return b"".join(blocks)[:size]


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=True))
