"""Proofs of delivery: verifies a kept receipt, without a broker and without a private key."""

from __future__ import annotations

from pathlib import Path
from typing import cast

import msgspec

from ciphermq.crypto import receipts
from ciphermq.crypto.pki import names, pem
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import IdentityError, ReceiptInvalid, UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.receipt import parse


class DeliveryProof(msgspec.Struct, frozen=True):
    """What a verified receipt says of one message.

    It names the message by sender and id, and says nothing of its content.

    Attributes:
        message_id: The message's id.
        sender: The client that sent it.
        receiver: The client or group that it was sealed for.
        signer: The client that has signed the receipt. That is `receiver`, unless it is a group:
            who its members were is not part of the proof.
        queue: The queue that it was taken from.
        done: True if the receiver's Inbox has committed it, False if the receiver has rejected it.
        at_ms: When the receipt was signed, by the signer's clock, in milliseconds since 1970.
    """

    message_id: str
    sender: str
    receiver: str
    signer: str
    queue: str
    done: bool
    at_ms: int


def verify_receipt(
    receipt: bytes, message_id: str, *, ca: str | Path, crl: str | Path
) -> DeliveryProof:
    """Verify offline that a receipt is genuine and names a message.

    The signer's certificate must have been valid at the receipt's time, and must not be on the CRL.
    Certificate and CRL may have expired since, so keep the CRL with the receipt.

    Args:
        receipt: One of `MessageState.receipts`.
        message_id: The message's id.
        ca: A PEM file with the trusted CAs, such as an identity's `ca.crt`.
        crl: A PEM file with their CRLs, such as an identity's `crl.pem`.

    Returns:
        What the receipt says. Check that its `sender` and `receiver` are those that you expect.

    Raises:
        ReceiptInvalid: The receipt is malformed or forged, its signer is not trusted, or it doesn't
            name the message.
        IdentityError: A file can't be read, or `ca` has no CA's certificate.
        RevocationListStale: `crl` has no CRL of the signer's CA, or one of an unknown CA.
        UsageError: `receipt` is not bytes, or `message_id` is no message id.
    """
    if not isinstance(cast("object", receipt), bytes | bytearray | memoryview):
        raise UsageError(
            f"a receipt is bytes, such as `state.receipts[0]`, not {type(receipt).__name__}"
        )
    base_id, index = ids.parse_message_id(message_id)
    verifier = ChainVerifier(_blocks("CERTIFICATE", ca), _blocks("X509 CRL", crl))
    try:
        signer = names.load(parse(receipt).chain[0])
        its_crls = [
            each for each in verifier.revocation_lists if names.issued_by(signer, each.issuer)
        ]
    except (IdentityError, *names.UNREADABLE) as error:
        raise ReceiptInvalid(f"the receipt's certificate can't be read: {error}") from error
    verified = receipts.verify(receipt, verifier, its_crls[0].this_update_ms if its_crls else 0)
    said = verified.said
    outcomes = [
        each.done for each in said.ranges if each.base_id == base_id and each.bits >> index & 1
    ]
    if not outcomes:
        raise ReceiptInvalid(f"the receipt doesn't name the message {message_id}")
    return DeliveryProof(
        ids.message_id(base_id, index),
        said.sender,
        said.receiver,
        verified.signer,
        said.queue,
        any(outcomes),
        said.at_ms,
    )


def _blocks(label: str, path: str | Path) -> tuple[bytes, ...]:
    try:
        return pem.blocks(label, Path(path).read_bytes())
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error
