"""Checks a batch's certificate, sender, receiver, times and signature, without any private key.

The checks run in a fixed order, and each raises its own error. A `BatchError` blames the batch,
which becomes a dead letter. A `ReceiverFault` blames this machine, and stops the receiver. The
order therefore matters. If this machine's clock is far off, step 2 notices that from the CRL's
dates and stops the receiver, before step 5 could reject every batch as expired or dated in the
future.
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq.crypto.pki.verify import ChainVerifier, SignerInfo
from ciphermq.crypto.sealing import derivation
from ciphermq.errors import (
    BadSignature,
    BatchExpired,
    BatchFromTheFuture,
    NotForThisReceiver,
    SenderMismatch,
)
from ciphermq.protocol.envelope import Envelope, Header

_SKEW_MS: Final = limits.CLOCK_SKEW * 1000


class Verified(msgspec.Struct, frozen=True):
    """The result of verifying a batch that passed every check."""

    signer: SignerInfo
    index: int
    """This receiver's index among the batch's receivers."""
    bound: bytes
    """The SHA-256 of the batch's header and wrapped session keys, as `derivation.binding` computes
    it.
    """
    digest: bytes
    """The SHA-256 of the signed bytes, which only identical batches share."""


def verify(
    envelope: Envelope,
    *,
    receiver: str,
    verifier: ChainVerifier,
    now_ms: int,
    label: bytes = derivation.SIGNATURE_LABEL,
    published_ms: int = 0,
) -> Verified:
    """Check a batch's certificate, sender, receiver, times and signature (steps 1 to 6).

    Raises a `BatchError` or a `ReceiverFault`.
    """
    header = envelope.header
    # 1, 2. The chain leads to the trusted CA, and the sender's certificate may sign and was valid
    # when the batch was made. It must not be revoked now, whatever creation time the header has:
    # the holder of a revoked certificate could claim any time.
    signer = verifier.check_signer(envelope.chain, header.created_ms, now_ms)
    # 3. The header names exactly this certificate and its holder. So nobody can swap in another
    # client's genuine certificate, or another certificate of the same client.
    _check_sender(header, signer)
    # 4. The batch was sealed for this receiver. A broker could have put another receiver's batch
    # into this queue.
    index = _own_index(header, receiver)
    # 5. The batch has not expired and is not dated in the future. Age alone is no reason to refuse
    #    a batch: detecting replays is the job of the Inbox, which knows how far back its records
    #    reach.
    _check_times(header, max(now_ms, min(published_ms, header.created_ms)))
    # 6. The signature is valid. It covers every byte of the header, the wrapped session keys and
    # the body. It is checked last because it is the only expensive check.
    bound = derivation.binding(envelope.header_bytes, envelope.wraps)
    signed = derivation.signed_bytes(bound, envelope.body, label)
    if not signer.verifies(envelope.signature, signed):
        raise BadSignature(
            f"the signature of {header.sender!r} does not fit batch {header.batch_id.hex()}: it "
            "was changed on the way"
        )
    return Verified(signer, index, bound, hashlib.sha256(signed).digest())


def _check_sender(header: Header, signer: SignerInfo) -> None:
    if header.certificate_sha256 != signer.certificate_sha256:
        raise SenderMismatch(
            f"the batch of {header.sender!r} was made with another certificate than the one it "
            "carries"
        )
    if header.sender != signer.client_id:
        raise SenderMismatch(
            f"the batch says it is from {header.sender!r}, its certificate is that of "
            f"{signer.client_id!r}"
        )


def _own_index(header: Header, receiver: str) -> int:
    for index, ref in enumerate(header.receivers):
        if ref.client == receiver:
            return index
    names = ", ".join(ref.client for ref in header.receivers)
    raise NotForThisReceiver(f"the batch was sealed for {names}; this is {receiver}")


def _check_times(header: Header, now_ms: int) -> None:
    age_ms = now_ms - header.created_ms
    if age_ms < -_SKEW_MS:
        raise BatchFromTheFuture(
            f"the batch was made {-age_ms // 1000} s after the time of this machine's clock; "
            f"clocks may differ by {limits.CLOCK_SKEW} s"
        )
    if header.expires_ms and now_ms >= header.expires_ms:
        raise BatchExpired(f"the batch expired {(now_ms - header.expires_ms) // 1000} s ago")
