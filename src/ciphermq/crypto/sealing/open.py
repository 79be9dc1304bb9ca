"""Opens a sealed batch: verifies everything about it, then decrypts its messages."""

from __future__ import annotations

import hmac
import time
from collections.abc import Callable
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq._common.clock import from_source
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore.guarded import Guarded
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.pki.verify import ChainVerifier, SignerInfo
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.verify import Verified, verify
from ciphermq.errors import BodyRefused, CommitmentMismatch, WrapRefused
from ciphermq.protocol import body as body_codec
from ciphermq.protocol import envelope as envelope_codec
from ciphermq.protocol.body import Messages
from ciphermq.protocol.envelope import Buffer, Envelope, Header

_CACHED_KEYS: Final = 1024
"""How many decrypted session keys are cached, so that a redelivered batch needs no private-key
operation. This is more than the number of batches that a receiver has in flight.
"""


class OpenedBatch(msgspec.Struct, frozen=True):
    """A batch that passed every check. Nothing in it is unverified."""

    header: Header
    messages: Messages
    signer: SignerInfo
    """The sender's certificate; ``signer.client_id`` equals ``header.sender``."""
    digest: bytes
    """A 32-byte hash that only identical batches share.

    A faulty sender could give two different batches the same id. This hash distinguishes the second
    of those batches from a redelivery of the first.
    """
    receiver: str = ""
    """The name of the client or group for which the batch was opened."""


class SessionKeys:
    """A cache of decrypted session keys, so that a redelivery needs no private-key operation.

    This matters most if the private key is on a slow token. A redelivered batch is still verified
    in full. Threads may share a cache.
    """

    def __init__(
        self,
        size: int = _CACHED_KEYS,
        lifetime: float | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Cache the latest `size` keys, each for `lifetime` seconds as measured by `clock`.

        If `lifetime` is None, the keys don't expire.
        """
        self._size = size
        self._lifetime = lifetime
        self._clock = from_source(clock)
        self._keys: Guarded[bytes, tuple[float, bytes]] = Guarded()
        """Maps the name under which each session key is cached to the time when it was added, and
        the session key itself. The oldest entry comes first.
        """

    def get(self, name: bytes) -> bytes | None:
        """Return the session key stored under `name`, or None if there is none."""
        self.prune()
        with self._keys.lock() as keys:
            known = keys.get(name)
        return known[1] if known is not None else None

    def put(self, name: bytes, session_key: bytes) -> None:
        """Store a session key under `name`."""
        with self._keys.lock() as keys:
            keys.pop(name, None)
            keys[name] = (self._clock(), session_key)
            while len(keys) > self._size:
                del keys[next(iter(keys))]

    def prune(self) -> None:
        """Remove the keys whose lifetime is over."""
        if self._lifetime is None:
            return
        oldest = self._clock() - self._lifetime
        with self._keys.lock() as keys:
            for name in [name for name, (since, _) in keys.items() if since <= oldest]:
                del keys[name]

    def __len__(self) -> int:
        with self._keys.lock() as keys:
            return len(keys)


class VerifiedBatch:
    """A batch whose signature, receiver and times were checked. It is not decrypted yet.

    The remaining steps are separate methods, because `unwrap` uses the private key, which may be on
    a slow token. A program with an event loop can then run that step in a thread.
    """

    def __init__(self, envelope: Envelope, verified: Verified, receiver: str) -> None:
        """Use `verify_batch` instead."""
        self.header = envelope.header
        self._envelope = envelope
        self._verified = verified
        self._receiver = receiver
        self._ref = envelope.header.receivers[verified.index]
        self._name = verified.bound + self._ref.key_id

    def known(self, session_keys: SessionKeys) -> bytes | None:
        """Return this batch's session key from the cache, or None if it is not cached."""
        return session_keys.get(self._name)

    def blocks(self, keyring: Keyring) -> bool:
        """Return whether decrypting this batch's session key would wait for a hardware token.

        The cache of session keys is not considered. Raises `KeyMissing` if the keyring lacks the
        batch's key.
        """
        return keyring.find(self._ref.key_id).blocking

    def unwrap(self, keyring: Keyring, session_keys: SessionKeys | None = None) -> bytes:
        """Return the batch's session key, from the cache `session_keys` or by decrypting it.

        This is step 7, after the checks of `verify_batch`. Raises `KeyMissing`, `WrapRefused` or
        `TokenAway`.
        """
        if session_keys is not None and (known := session_keys.get(self._name)) is not None:
            return known
        ref = self._ref
        opener = keyring.find(ref.key_id)
        if opener.suite is not ref.suite:
            raise WrapRefused(
                f"the batch uses key {ref.key_id.hex()} with suite {ref.suite.name}; it is one of "
                f"suite {opener.suite.name}"
            )
        info = derivation.wrap_info(self._envelope.header_bytes, ref.client, ref.key_id)
        session_key = opener.unwrap(self._envelope.wrap_of(self._verified.index), info)
        if session_keys is not None:
            session_keys.put(self._name, session_key)
        return session_key

    @holds_secrets
    def open(self, session_key: bytes) -> OpenedBatch:
        """Decrypt the messages (steps 8 to 10 of opening). Raises a subclass of `BatchError`."""
        envelope, verified = self._envelope, self._verified
        # 8. The session key matches the commitment in the header. Without this check, a sender
        # could give two receivers different keys that decrypt the same body to different texts.
        batch_keys = derivation.derive(session_key)
        if not hmac.compare_digest(batch_keys.commitment, envelope.header.commitment):
            raise CommitmentMismatch(
                f"{envelope.header.sender!r} wrapped another session key for {self._receiver!r} "
                "than the one that the batch is sealed with"
            )
        # 9. The body decrypts with this key. Its associated data is the hash of the header and the
        # wrapped keys, so a change to those fails here too.
        try:
            plaintext = AESGCM(batch_keys.body).decrypt(
                derivation.BODY_NONCE, envelope.body, verified.bound
            )
        except InvalidTag:
            raise BodyRefused("the body can't be decrypted with its session key") from None
        # 10. The plaintext is well formed and has as many messages as the header says. The count
        # matters because the broker can't read the body, and so trusts the header's count for
        # consumers' credit and queues' limits.
        messages = body_codec.decode(plaintext, envelope.header.batch_id)
        if len(messages) != envelope.header.count:
            raise BodyRefused(
                f"the body holds {len(messages)} messages, the header says {envelope.header.count}"
            )
        return OpenedBatch(
            envelope.header, messages, verified.signer, verified.digest, self._receiver
        )


def verify_batch(
    sealed: Buffer,
    *,
    receiver: str,
    verifier: ChainVerifier,
    now_ms: int,
    label: bytes = derivation.SIGNATURE_LABEL,
    published_ms: int = 0,
) -> VerifiedBatch:
    """Verify `sealed` for the client `receiver`. This needs no private key.

    Opening a batch takes three calls in this order: this function, `VerifiedBatch.unwrap` and
    `VerifiedBatch.open`. So the private key is used only for a batch that has passed these checks.

    `label` is the prefix of the signed bytes, which differs for each kind of batch. A batch that is
    dated in the future is normally refused. But if the caller knows when the batch was published,
    it can pass that time as `published_ms`. Any date up to that time is then accepted, allowing for
    clock skew.

    Raises a subclass of `BatchError` if the batch is at fault and belongs in the dead letters, and
    a subclass of `ReceiverFault` if this machine can't check the batch now.
    """
    # 0. The batch is well formed and within the limits, and its version and suites are known.
    envelope = envelope_codec.parse(sealed)
    # 1 to 6. Certificate, sender, receiver, times and signature: see `verify`.
    verified = verify(
        envelope,
        receiver=receiver,
        verifier=verifier,
        now_ms=now_ms,
        label=label,
        published_ms=published_ms,
    )
    return VerifiedBatch(envelope, verified, receiver)
