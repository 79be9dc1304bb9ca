"""The keys derived from a session key, and the hashes that bind a batch's parts together."""

from __future__ import annotations

import hashlib
import struct
from typing import Final, NamedTuple

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq.protocol.envelope import Buffer

BODY_LABEL: Final = b"CipherMQ/2 body\0"
COMMIT_LABEL: Final = b"CipherMQ/2 commit\0"
WRAP_LABEL: Final = b"CipherMQ/2 wrap\0"
SIGNATURE_LABEL: Final = b"\x20" * 64 + b"CipherMQ/2 batch\0"
AMQP_KEY_LABEL: Final = b"\x20" * 64 + b"CipherMQ/2 amqp key\0"
"""The prefix of the signed bytes in a batch that carries an encryption key instead of messages.
Such keys encrypt the messages that applications send over AMQP. The prefix differs from that of
ordinary batches, so that neither kind of batch can be passed off as the other.
"""
BODY_NONCE: Final = bytes(12)
"""The body's AES-GCM nonce. It can be zero because each body has a key of its own."""

_SHA256: Final = hashes.SHA256()
_U16: Final = struct.Struct(">H")


class BatchKeys(NamedTuple):
    """The two values derived from a session key."""

    body: bytes
    commitment: bytes


def derive(session_key: bytes) -> BatchKeys:
    """Derive the body's key and the key commitment from a session key (HKDF, RFC 5869)."""
    return BatchKeys(
        HKDF(_SHA256, 32, salt=None, info=BODY_LABEL).derive(session_key),
        HKDF(_SHA256, 32, salt=None, info=COMMIT_LABEL).derive(session_key),
    )


def wrap_info(header_bytes: bytes, client: str, key_id: bytes) -> bytes:
    """Return the HPKE info for encrypting a batch's session key for one receiver.

    The info binds the encrypted key to this batch, this receiver and the receiver's key.
    """
    name = client.encode()
    return b"".join(
        (
            WRAP_LABEL,
            hashlib.sha256(header_bytes).digest(),
            _U16.pack(len(name)),
            name,
            _U16.pack(len(key_id)),
            key_id,
        )
    )


def binding(header_bytes: bytes, wraps: Buffer) -> bytes:
    """Return the SHA-256 of a batch's header and wrapped session keys.

    This hash is the associated data when the body is encrypted, and so binds the body to the header
    and the keys. The docstring of `ciphermq.crypto.sealing` calls it ``H``.
    """
    digest = hashlib.sha256(header_bytes)
    digest.update(wraps)
    return digest.digest()


def signed_bytes(bound: bytes, body: Buffer, label: bytes = SIGNATURE_LABEL) -> bytes:
    """Return the bytes that the sender signs. `bound` is the hash that `binding` returns."""
    return label + bound + hashlib.sha256(body).digest()
