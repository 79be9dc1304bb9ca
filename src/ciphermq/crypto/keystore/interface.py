"""The interfaces to private keys, in files or on tokens."""

from __future__ import annotations

from typing import Protocol

from ciphermq.protocol.suites import Suite


class Opener(Protocol):
    """The private half of one of a receiver's keys: it opens session keys."""

    @property
    def suite(self) -> Suite: ...
    @property
    def key_id(self) -> bytes:
        """`ciphermq.crypto.keystore.keys.key_id` of the suite and the public key."""

    @property
    def public_key(self) -> bytes: ...
    @property
    def blocking(self) -> bool:
        """Whether `unwrap` waits for a device, and so must not be called in an event loop."""

    def unwrap(self, wrap: bytes, info: bytes) -> bytes:
        """The session key in `wrap`, if it was made for this key with the same `info`.

        Raises `WrapRefused` when it does not open, which is the batch's fault; `ReceiverFault` when
        the key can't be used now, for example because its token was unplugged.
        """


class Signer(Protocol):
    """A certificate's private key: it signs batches and key records."""

    @property
    def chain(self) -> tuple[bytes, ...]:
        """The certificate, then its issuers' certificates towards the CA (DER)."""

    @property
    def certificate_sha256(self) -> bytes:
        """SHA-256 of the certificate's DER."""

    @property
    def blocking(self) -> bool:
        """Whether `sign` waits for a device, and so must not be called in an event loop."""

    def sign(self, data: bytes) -> bytes:
        """The ECDSA signature over `data`, in the form that `ciphermq.crypto.keystore.signatures`
        defines.

        Raises `ReceiverFault` when the key can't be used now, for example because its token was
        unplugged.
        """
