"""The interfaces to private keys, in files or on tokens."""

from __future__ import annotations

from typing import Protocol

from ciphermq.protocol.suites import Suite


class Opener(Protocol):
    """One of a receiver's private keys, which decrypts the session keys of batches."""

    @property
    def suite(self) -> Suite: ...
    @property
    def key_id(self) -> bytes:
        """The key's id, as `ciphermq.crypto.keystore.keys.key_id` computes it."""

    @property
    def public_key(self) -> bytes: ...
    @property
    def blocking(self) -> bool:
        """Whether `unwrap` waits for a device, and so must not be called in an event loop."""

    def unwrap(self, wrap: bytes, info: bytes) -> bytes:
        """Decrypt `wrap`, a session key that was encrypted for this key with the HPKE `info`.

        Raises `WrapRefused` if the wrap does not decrypt, which is the batch's fault. Raises
        `ReceiverFault` if the key can't be used now, for example because its token was unplugged.
        """


class Signer(Protocol):
    """A certificate's private key: it signs batches and key records."""

    @property
    def chain(self) -> tuple[bytes, ...]:
        """The signer's certificate, followed by the certificates of its issuers, each in DER."""

    @property
    def certificate_sha256(self) -> bytes:
        """SHA-256 of the certificate's DER."""

    @property
    def blocking(self) -> bool:
        """Whether `sign` waits for a device, and so must not be called in an event loop."""

    def sign(self, data: bytes) -> bytes:
        """Return the ECDSA signature over `data`, encoded as `keystore.signatures` prescribes.

        Raises `ReceiverFault` when the key can't be used now, for example because its token was
        unplugged.
        """
