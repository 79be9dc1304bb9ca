"""Encrypts and authenticates the rows of an Outbox, under the sender's own identity.

::

    data key   32 random bytes, made by each process that adds messages
    key batch  the data key as the only message of a batch that the sender seals for itself,
               signed with the label "CipherMQ/2 outbox key"
    row        12 random bytes (nonce) | AES-256-GCM under the data key
    associated "CipherMQ/2 outbox row" | 0 | 16 bytes id | u16 count | u64 expires | u64 due
               | u8 receipts | str receivers, with commas | str exchange | str routing key

Anybody can seal a batch for the sender's public key. So being able to decrypt a data key proves
nothing, and only the key batch's signature proves that the sender made the key.

This design stores no new secret in the identity. So every copy of the identity can open the rows,
and a backup of the database becomes unreadable once the sealing key is deleted. If the identity's
keys are on a hardware token, the token is used for each data key, not for each row.
"""

from __future__ import annotations

import hashlib
import secrets
import struct
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore.interface import Opener, Signer
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing.open import verify_batch
from ciphermq.crypto.sealing.seal import ReceiverKey, seal
from ciphermq.errors import RowForged
from ciphermq.protocol import ids
from ciphermq.protocol.body import Body
from ciphermq.protocol.envelope import read_header

_KEY_LABEL: Final = b"\x20" * 64 + b"CipherMQ/2 outbox key\0"
"""The prefix of the signed bytes in the batch that stores an Outbox's encryption key. It differs
from the prefix of ordinary batches, so a message that the sender has sent to itself can't pass for
such a key.
"""
_ROW_LABEL: Final = b"CipherMQ/2 outbox row\0"
_FIELDS: Final = struct.Struct(">16sHQQ?")
_NONCE: Final = 12
_KEY: Final = 32


class RowClaims(NamedTuple):
    """The unencrypted columns of an Outbox row, which the row's AES-GCM tag authenticates."""

    base_id: bytes
    messages: int
    expires_ms: int
    due_ms: int
    receipts: bool
    receivers: tuple[str, ...]
    exchange: str
    routing_key: str

    def encode(self) -> bytes:
        """Encode the columns as associated data for AES-GCM."""
        parts = [_ROW_LABEL, _FIELDS.pack(*self[:5])]
        for name in (",".join(self.receivers), self.exchange, self.routing_key):
            encoded = name.encode()
            parts += len(encoded).to_bytes(2, "big"), encoded
        return b"".join(parts)


class RowKey:
    """The AES key that encrypts rows of an Outbox.

    The key is stored as a sealed batch, which the client has signed and encrypted for itself. This
    object has both the key and that batch.
    """

    def __init__(self, secret: bytes, sealed: bytes, made_with: tuple[bytes, bytes]) -> None:
        """Wrap a decrypted key. Callers should use `make` or `open` instead.

        `sealed` is the batch that stores the key. `made_with` holds the id of the public key that
        this batch is encrypted for, and the hash of the certificate that signed the batch.
        """
        self.sealed = sealed
        self.id = hashlib.sha256(sealed).digest()[:16]
        self._made_with = made_with
        self._cipher = AESGCM(secret)

    @classmethod
    @holds_secrets
    def make(cls, name: str, signer: Signer, sealing_key: Opener, now_ms: int) -> RowKey:
        """Make a new key for the client `name`."""
        secret = secrets.token_bytes(_KEY)
        sealed = seal(
            Body.of_payloads([secret], now_ms),
            sender=name,
            signer=signer,
            receivers=[
                ReceiverKey(name, sealing_key.key_id, sealing_key.suite, sealing_key.public_key)
            ],
            exchange="",
            routing_key="",
            batch_id=ids.new_batch_id(now_ms),
            created_ms=now_ms,
            label=_KEY_LABEL,
        )
        return cls(secret, sealed, (sealing_key.key_id, signer.certificate_sha256))

    @classmethod
    @holds_secrets
    def open(
        cls, sealed: bytes, name: str, keyring: Keyring, verifier: ChainVerifier, now_ms: int
    ) -> RowKey:
        """Verify and decrypt a stored row key of the client `name`. This may wait for a token.

        Raises `RowForged` if another client has made the key. Otherwise raises the same errors as
        `verify_batch` and `VerifiedBatch.unwrap`.
        """
        # The row key is stored as a sealed batch. If the clock was ahead when the key was made,
        # that batch is dated in the future, and `verify_batch` would normally refuse it. Passing
        # the batch's own date as `published_ms` skips that refusal. The client's certificate is
        # still checked: it must be valid at that date, and must not be revoked now.
        batch = verify_batch(
            sealed,
            receiver=name,
            verifier=verifier,
            now_ms=now_ms,
            label=_KEY_LABEL,
            published_ms=read_header(sealed).created_ms,
        )
        header = batch.header
        if header.sender != name:
            raise RowForged(f"{header.sender!r} has made a data key in the name of {name!r}")
        secret = batch.open(batch.unwrap(keyring)).messages.payload(0)
        if len(secret) != _KEY:
            raise RowForged(f"a data key has {len(secret)} bytes")
        return cls(secret, sealed, (header.receivers[0].key_id, header.certificate_sha256))

    def is_of(self, signer: Signer, sealing_key: Opener) -> bool:
        """Return whether this row key was signed by `signer` and encrypted for `sealing_key`."""
        return self._made_with == (sealing_key.key_id, signer.certificate_sha256)

    def encrypt(self, plaintext: bytes, claims: RowClaims) -> bytes:
        """Encrypt a row's content, and authenticate its unencrypted columns, `claims`, with it."""
        nonce = secrets.token_bytes(_NONCE)
        return nonce + self._cipher.encrypt(nonce, plaintext, claims.encode())

    def decrypt(self, data: bytes, claims: RowClaims) -> bytes:
        """Decrypt a row's content. Raises `RowForged` if the content or `claims` have changed."""
        try:
            if len(claims.base_id) == 16:  # `struct` would silently truncate or pad another length
                return self._cipher.decrypt(data[:_NONCE], data[_NONCE:], claims.encode())
        except InvalidTag, ValueError, OverflowError, struct.error:
            pass
        raise RowForged("the row, its route or its times were changed in the database")
