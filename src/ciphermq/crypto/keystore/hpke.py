"""Decrypts HPKE with DHKEM(P-256, HKDF-SHA256) when a hardware token does the ECDH step.

`cryptography` needs the private key in memory to open HPKE. If the key is on a token, the token
does the ECDH, and this module does the rest (RFC 9180, base mode, sections 4.1 and 5.1), with
HKDF-SHA256 and AES-256-GCM. Tests compare it with the RFC's vectors and with `cryptography`.

The module `encapsulation` also uses `key_schedule`, with another KEM.
"""

from __future__ import annotations

import hmac
from functools import cache
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq.errors import WrapRefused

POINT_SIZE: Final = 65
"""The size of an uncompressed P-256 point: the byte 0x04, then x and y."""

DHKEM_P256: Final = 0x0010
MLKEM768_X25519: Final = 0x647A

AES_128_GCM: Final = 0x0001
AES_256_GCM: Final = 0x0002
_KEY_SIZES: Final = {AES_128_GCM: 16, AES_256_GCM: 32}

_VERSION: Final = b"HPKE-v1"
_KEM: Final = b"KEM\x00\x10"
_CURVE: Final = ec.SECP256R1()
_MODE_BASE: Final = b"\x00"


def check_point(point: bytes) -> bytes:
    """Return `point` if it is on the curve, or raise `WrapRefused`.

    Call this before passing a point to a token. Some tokens don't check the point themselves, and
    an attacker can learn their private key by sending points on other curves.
    """
    try:
        if len(point) != POINT_SIZE:
            raise ValueError("wrong size")
        ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, point)
    except ValueError:
        raise WrapRefused(
            "the session key can't be decrypted: it holds no point of P-256"
        ) from None
    return bytes(point)


def open_sealed(
    shared: bytes,
    public_key: bytes,
    sealed: bytes,
    info: bytes,
    *,
    aad: bytes = b"",
    aead: int = AES_256_GCM,
) -> bytes:
    """Decrypt `sealed` (``enc | ciphertext``) and return the plaintext.

    `shared` is the 32-byte x-coordinate that results from ECDH of the receiver's private key with
    ``enc``. `public_key` is the receiver's public key as an uncompressed point. Raises
    `WrapRefused` if the ciphertext does not decrypt.
    """
    enc, ciphertext = sealed[:POINT_SIZE], sealed[POINT_SIZE:]
    key, nonce = key_schedule(shared_secret(shared, enc, public_key), info, aead)
    try:
        return AESGCM(key).decrypt(nonce, ciphertext, aad)
    except InvalidTag:
        raise WrapRefused(
            "the session key can't be decrypted: it was not sealed to this key"
        ) from None


def shared_secret(shared: bytes, enc: bytes, public_key: bytes) -> bytes:
    """Derive the KEM's shared secret: DHKEM's ExtractAndExpand (RFC 9180, section 4.1)."""
    prk = _extract(_KEM, b"", b"eae_prk", shared)
    return _expand(_KEM, prk, b"shared_secret", enc + public_key, 32)


def key_schedule(
    secret: bytes, info: bytes, aead: int = AES_256_GCM, *, kem: int = DHKEM_P256
) -> tuple[bytes, bytes]:
    """Derive the AEAD key and the base nonce (RFC 9180, section 5.1, base mode).

    The first message uses the base nonce unchanged.
    """
    suite, start = _suite(kem, aead)
    context = start + _extract(suite, b"", b"info_hash", info)
    prk = _extract(suite, secret, b"secret", b"")
    key = _expand(suite, prk, b"key", context, _KEY_SIZES[aead])
    return key, _expand(suite, prk, b"base_nonce", context, 12)


@cache
def _suite(kem: int, aead: int) -> tuple[bytes, bytes]:
    """Return the HPKE suite id, and the constant start of the key schedule's context."""
    suite = b"HPKE" + kem.to_bytes(2, "big") + b"\x00\x01" + aead.to_bytes(2, "big")
    return suite, _MODE_BASE + _extract(suite, b"", b"psk_id_hash", b"")


def _extract(suite: bytes, salt: bytes, label: bytes, material: bytes) -> bytes:
    """Compute LabeledExtract (RFC 9180, section 4)."""
    return hmac.digest(salt or bytes(32), _VERSION + suite + label + material, "sha256")


def _expand(suite: bytes, prk: bytes, label: bytes, info: bytes, size: int) -> bytes:
    """Compute LabeledExpand (RFC 9180, section 4), limited to HKDF's first block of 32 bytes."""
    # The sizes come from constants in this module, never from input.
    assert size <= 32  # noqa: S101
    labelled = size.to_bytes(2, "big") + _VERSION + suite + label + info
    return hmac.digest(prk, labelled + b"\x01", "sha256")[:size]
