"""Encrypts and authenticates the rows of an Outbox, under the sender's own identity.

::

    data key   32 random bytes, made by each process that adds messages
    key batch  the data key as the only message of a batch that the sender seals for itself,
               signed with the label "CipherMQ/2 outbox key"
    row        12 random bytes (nonce) | AES-256-GCM under the data key
    associated "CipherMQ/2 outbox row" | 0 | 16 bytes id | u16 count | u64 expires | u64 due
               | u8 receipts | str receivers, with commas | str exchange | str routing key

Anybody can seal to the sender's public key, so it is the signature that makes a data key the
sender's. No new secret is stored in the identity: every copy of it opens the rows, a token is asked
once for each data key, and a backup of the database is unreadable once the sealing key is deleted.
"""

from __future__ import annotations

import hashlib
import secrets
import struct
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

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
"""With a label of its own, no message that the sender has sent to itself can pass for a key."""
_ROW_LABEL: Final = b"CipherMQ/2 outbox row\0"
_FIELDS: Final = struct.Struct(">16sHQQ?")
_NONCE: Final = 12
_KEY: Final = 32


class RowClaims(NamedTuple):
    """The readable columns of a row, which its tag covers."""

    base_id: bytes
    messages: int
    expires_ms: int
    due_ms: int
    receipts: bool
    receivers: tuple[str, ...]
    exchange: str
    routing_key: str

    def encode(self) -> bytes:
        """The associated data."""
        parts = [_ROW_LABEL, _FIELDS.pack(*self[:5])]
        for name in (",".join(self.receivers), self.exchange, self.routing_key):
            parts += len(name.encode()).to_bytes(2, "big"), name.encode()
        return b"".join(parts)


class RowKey:
    """A data key, with the batch that carries it."""

    def __init__(self, secret: bytes, sealed: bytes, made_with: tuple[bytes, bytes]) -> None:
        """`made_with`: the id of the sealing key, and the hash of the certificate."""
        self.sealed = sealed
        self.id = hashlib.sha256(sealed).digest()[:16]
        self._made_with = made_with
        self._cipher = AESGCM(secret)

    @classmethod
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
    def open(
        cls, sealed: bytes, name: str, keyring: Keyring, verifier: ChainVerifier, now_ms: int
    ) -> RowKey:
        """Verify and open a key of the client `name`. This may wait for a token.

        Raises `RowForged` if another client has made it, and otherwise as `open_batch` does.
        """
        # A key from a clock that was ahead is the client's own all the same. Its certificate must
        # still have been valid at that time, and not be revoked now.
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
        """Whether it was made with this certificate and this sealing key."""
        return self._made_with == (sealing_key.key_id, signer.certificate_sha256)

    def encrypt(self, plaintext: bytes, claims: RowClaims) -> bytes:
        """The body of a row."""
        nonce = secrets.token_bytes(_NONCE)
        return nonce + self._cipher.encrypt(nonce, plaintext, claims.encode())

    def decrypt(self, data: bytes, claims: RowClaims) -> bytes:
        """The plaintext of a row. Raises `RowForged` unless `encrypt` made it with these claims."""
        try:
            if len(claims.base_id) == 16:  # `struct` would cut or fill it
                return self._cipher.decrypt(data[:_NONCE], data[_NONCE:], claims.encode())
        except (InvalidTag, ValueError, OverflowError, struct.error):
            pass
        raise RowForged("the row, its route or its times were changed in the database")
