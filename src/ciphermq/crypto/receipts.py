"""Signs and verifies receipts.

A receipt is signed separately from the batch that carries it. So a third party can verify the
receipt with the CA's certificate alone, without any private key.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ciphermq.crypto.keystore.interface import Signer
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import ReceiptInvalid, UntrustedSender
from ciphermq.protocol import ids, receipt
from ciphermq.protocol.receipt import Receipt, SettledRange


class VerifiedReceipt(NamedTuple):
    """A receipt whose signature was checked."""

    said: Receipt
    signer: str
    """The signer's client id. If the receipt is for a group, the caller must check that the signer
    is a member.
    """
    data: bytes


def make(
    signer: Signer,
    *,
    sender: str,
    receiver: str,
    queue: str,
    ranges: Sequence[SettledRange],
    reached_ms: int,
    now_ms: int,
) -> bytes:
    """Make a signed receipt for messages that `sender` has sealed for `receiver`."""
    body = receipt.encode_body(
        Receipt(
            signer.certificate_sha256, now_ms, reached_ms, sender, receiver, queue, tuple(ranges)
        )
    )
    return receipt.build(body, signer.chain, signer.sign(receipt.signed_bytes(body)))


def verify(data: bytes, verifier: ChainVerifier, now_ms: int) -> VerifiedReceipt:
    """Verify a receipt, and check that its signer's certificate is not revoked at `now_ms`.

    Raises `ReceiptInvalid` for a bad receipt, and `RevocationListStale` or `ClockWrong` if this
    machine can't check the receipt.
    """
    # 1. The receipt is well formed.
    signed = receipt.parse(data)
    said = signed.record
    # 2. The certificate is from a trusted CA, was valid at the receipt's time and is not revoked.
    try:
        signer = verifier.check_signer(signed.chain, said.at_ms, now_ms)
    except UntrustedSender as error:
        raise ReceiptInvalid(f"the receipt's signer is not trusted: {error}") from error
    # 3. The receipt is signed with that certificate's key.
    if said.certificate_sha256 != signer.certificate_sha256 or not signer.verifies(
        signed.signature, receipt.signed_bytes(signed.body)
    ):
        raise ReceiptInvalid(f"the receipt is forged: {signer.client_id!r} has not signed it")
    # 4. The signer is the receiver itself, unless the receiver is a group. Any other client could
    #    have learnt the message's id, and must not be able to sign a receipt for it.
    if ids.group_owner(said.receiver) is None and said.receiver != signer.client_id:
        raise ReceiptInvalid(f"{signer.client_id!r} has signed a receipt for {said.receiver!r}")
    return VerifiedReceipt(said, signer.client_id, data)
