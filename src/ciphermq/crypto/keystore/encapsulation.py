"""Precomputes the key encapsulation (KEM) of an HPKE seal to a hybrid ML-KEM and X25519 key.

The KEM is the slowest part of wrapping (encrypting) a session key for a receiver, and it needs only
the receiver's public key. So a sender can run the KEM while it waits for the broker. `cryptography`
only offers HPKE as a single call. This module therefore uses that library's ML-KEM and X25519
directly, combines them as X-Wing does (the suite's KEM, `0x647A`), and continues with
`hpke.key_schedule`. The result is in the same format as `keys.wrap` produces, and `cryptography`
opens it.

The KEM's shared secret stays in memory until it is used, and decrypts only the one session key that
is wrapped with it. A forked child drops its copy, but a VM's snapshot could use the secret again.
The two uses would still derive different keys, because the HPKE info differs for each batch.
"""

from __future__ import annotations

import hashlib
from typing import Final

from cryptography.hazmat.primitives.asymmetric import mlkem, x25519
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq.crypto.keystore import hpke

_X25519_SIZE: Final = 32
_COMBINER_LABEL: Final = b"\\.//^\\"


class HybridEncapsulator:
    """Makes encapsulations for one public key of the suite MLKEM768_X25519."""

    def __init__(self, public_key: bytes) -> None:
        """Load `public_key`, which an earlier call of `keys.wrap` must have validated."""
        self._mlkem = mlkem.MLKEM768PublicKey.from_public_bytes(public_key[:-_X25519_SIZE])
        self._x25519_bytes = public_key[-_X25519_SIZE:]
        self._x25519 = x25519.X25519PublicKey.from_public_bytes(self._x25519_bytes)

    def encapsulate(self) -> Encapsulation:
        """Return a new encapsulation, which may be used to encrypt one session key."""
        post_quantum, ciphertext = self._mlkem.encapsulate()
        ephemeral = x25519.X25519PrivateKey.generate()
        classical, point = (
            ephemeral.exchange(self._x25519),
            ephemeral.public_key().public_bytes_raw(),
        )
        combined = b"".join((post_quantum, classical, point, self._x25519_bytes, _COMBINER_LABEL))
        return Encapsulation(ciphertext + point, hashlib.sha3_256(combined).digest())


class Encapsulation:
    """A KEM's shared secret, and the encapsulated bytes from which the receiver recovers it."""

    __slots__ = ("_enc", "_secret")

    def __init__(self, enc: bytes, secret: bytes) -> None:
        self._enc = enc
        self._secret = secret

    def wrap(self, session_key: bytes, info: bytes) -> bytes:
        """Seal the session key, as `keys.wrap` does. Call this only once for each encapsulation."""
        key, nonce = hpke.key_schedule(self._secret, info, kem=hpke.MLKEM768_X25519)
        return self._enc + AESGCM(key).encrypt(nonce, session_key, None)
