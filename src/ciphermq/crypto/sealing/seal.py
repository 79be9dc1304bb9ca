"""Seals messages into a batch."""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Final

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq._common.process.process_mark import this_process
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.encapsulation import Encapsulation, HybridEncapsulator
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.sealing import derivation
from ciphermq.protocol import envelope
from ciphermq.protocol.body import Body
from ciphermq.protocol.envelope import HeaderTemplate, ReceiverRef
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.suites import SESSION_KEY_SIZE, Suite

ENCAPSULATION_LIFETIME: Final = 10.0  # limit
"""How long a precomputed key encapsulation (KEM) may be used. After sealing a batch, a sender can
precompute the encapsulation for its next batch. An attacker who copies the sender's memory gets
that encapsulation's secret. Because of this limit, the secret can't open a batch that is sealed
more than this long after the theft.
"""


class ReceiverKey(msgspec.Struct, frozen=True):
    """A receiver's public key, which the caller has verified (`ciphermq.crypto.key_records`)."""

    client: str
    key_id: bytes
    suite: Suite
    public_key: bytes


class BatchSealer:
    """Seals the batches that one sender sends to the same receivers by the same route.

    The header fields that these batches share are encoded and checked only once.
    """

    def __init__(
        self,
        *,
        sender: str,
        signer: Signer,
        receivers: Iterable[ReceiverKey],
        exchange: str,
        routing_key: str,
        label: bytes = derivation.SIGNATURE_LABEL,
    ) -> None:
        """Prepare to seal batches from `sender`, the client id in the signer's certificate.

        `label` is the prefix of the signed bytes, which says what kind of batch these are. Raises
        `BatchTooLarge` for too many receivers, and `UsageError` for a header that a broker would
        refuse, such as one with a bad name or a duplicate receiver.
        """
        self._signer = signer
        self._label = label
        self._receivers = sorted(receivers, key=lambda receiver: receiver.client)
        self._header = HeaderTemplate(
            sender,
            signer.certificate_sha256,
            exchange,
            routing_key,
            tuple(
                ReceiverRef(receiver.client, receiver.key_id, receiver.suite)
                for receiver in self._receivers
            ),
        )
        self._last_ms = -math.inf
        self._seals_often = False
        """Whether the last two batches were sealed at most `ENCAPSULATION_LIFETIME` apart."""
        self._precomputed: dict[str, Encapsulation] = {}
        """The precomputed key encapsulations for the next batch, by receiver."""
        self._precomputed_in = this_process()
        """The process that has precomputed them. A forked child must not use them too."""

    def encapsulate_ahead(self) -> None:
        """Precompute the key encapsulations, which are the slowest part of the next `seal`.

        This does nothing unless the last two batches were sealed in quick succession. Many sealers
        never seal a second batch, and the work would be wasted on them.
        """
        if self._seals_often and not self._precomputed:
            self._precomputed_in = this_process()
            self._precomputed = {
                name: each.encapsulate() for name, each in self._encapsulators.items()
            }

    @cached_property
    def _encapsulators(self) -> dict[str, HybridEncapsulator]:
        return {
            receiver.client: HybridEncapsulator(receiver.public_key)
            for receiver in self._receivers
            if receiver.suite is Suite.MLKEM768_X25519
        }

    def seal(
        self,
        body: Body,
        *,
        batch_id: bytes,
        created_ms: int,
        expires_ms: int = 0,
        session_key: bytes | None = None,
    ) -> bytes:
        """Seal messages into a batch.

        Sealing the same messages again gives different bytes, so keep the result for a retry.

        A caller that derives further keys from the session key can pass its own `session_key`. It
        must be 32 new random bytes, and be used for one batch only.

        Raises `KeyRecordMalformed` for a public key that can't be used, and `UsageError` for an id
        or a time that a broker would refuse.
        """
        session_key = session_key or secrets.token_bytes(SESSION_KEY_SIZE)
        batch_keys = derivation.derive(session_key)
        header_bytes = self._header.encode(
            batch_id, created_ms, expires_ms, body.count, batch_keys.commitment
        )
        steady = 0 <= created_ms - self._last_ms <= ENCAPSULATION_LIFETIME * 1000
        if not steady or self._precomputed_in.is_inherited():
            self._precomputed = {}
        wraps = b""
        for receiver in self._receivers:
            info = derivation.wrap_info(header_bytes, receiver.client, receiver.key_id)
            if (ahead := self._precomputed.pop(receiver.client, None)) is not None:
                wraps += ahead.wrap(session_key, info)
            else:
                wraps += keys.wrap(receiver.suite, receiver.public_key, session_key, info)
        self._last_ms, self._seals_often = created_ms, steady
        return assemble(header_bytes, wraps, batch_keys.body, body.data, self._signer, self._label)


def seal(
    messages: Body | Sequence[OutgoingMessage],
    *,
    sender: str,
    signer: Signer,
    receivers: Iterable[ReceiverKey],
    exchange: str,
    routing_key: str,
    batch_id: bytes,
    created_ms: int,
    expires_ms: int = 0,
    session_key: bytes | None = None,
    label: bytes = derivation.SIGNATURE_LABEL,
) -> bytes:
    """Seal messages into a single batch; see `BatchSealer`.

    Raises `BatchTooLarge` if the messages don't fit into one batch.
    """
    sealer = BatchSealer(
        sender=sender,
        signer=signer,
        receivers=receivers,
        exchange=exchange,
        routing_key=routing_key,
        label=label,
    )
    return sealer.seal(
        messages if isinstance(messages, Body) else Body.of(messages),
        batch_id=batch_id,
        created_ms=created_ms,
        expires_ms=expires_ms,
        session_key=session_key,
    )


def assemble(
    header_bytes: bytes,
    wraps: bytes,
    body_key: bytes,
    plaintext: bytes,
    signer: Signer,
    label: bytes = derivation.SIGNATURE_LABEL,
) -> bytes:
    """Encrypt the body, sign the batch and put its parts together. This generates no keys.

    This is separate from `BatchSealer` so that test vectors can fix every byte. No other code may
    call it, because encrypting two bodies with the same key would reveal both.
    """
    bound = derivation.binding(header_bytes, wraps)
    body = AESGCM(body_key).encrypt(derivation.BODY_NONCE, plaintext, bound)
    signature = signer.sign(derivation.signed_bytes(bound, body, label))
    return envelope.join(header_bytes, wraps, body, signer.chain, signature)
