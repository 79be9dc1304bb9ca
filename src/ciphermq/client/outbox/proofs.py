"""Proofs of delivery: verifies a stored receipt offline, without a broker or a private key."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import cast

import msgspec

from ciphermq._common import textfile
from ciphermq.crypto import receipts
from ciphermq.crypto.pki import names, pem
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import IdentityError, ReceiptInvalid, RevocationListStale, UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.receipt import parse


class DeliveryProof(msgspec.Struct, frozen=True):
    """What a verified receipt says of one message.

    A receipt identifies the message by sender and id, and proves nothing about its content.

    Attributes:
        message_id: The message's id.
        sender: The client that sent it.
        receiver: The client or group that it was sealed for.
        signer: The client that has signed the receipt. That is `receiver`, or one of `signers` if
            the receiver is a group.
        queue: The queue that the sender addressed it to. The signer may have taken the message
            from a retry queue.
        done: True if the receiver has acked it, False if the receiver has rejected it.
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
    receipt: bytes,
    message_id: str,
    *,
    ca: str | Path,
    crl: str | Path | None = None,
    signers: str | Iterable[str] | None = None,
    dedicated_issuer: bool = False,
) -> DeliveryProof:
    """Verify offline that a receipt is genuine and names a message.

    The signer's certificate must have been valid at the receipt's time, and must not be on the CRL.
    Verification still works after the certificate and the CRL have expired, so archive the CRL with
    the receipt. A receipt proves neither the message's content nor who was a member of a group.

    Args:
        receipt: One of `MessageState.receipts`.
        message_id: The message's id.
        ca: A PEM file with the trusted CAs, such as an identity's `ca.crt`.
        crl: A PEM file with their CRLs, such as an identity's `crl.pem`. It is optional only with
            `dedicated_issuer`.
        signers: The clients that may have signed: the receiver, or the members of its group. None
            accepts only a receipt that its signer has made in its own name.
        dedicated_issuer: Whether the CAs issue certificates only for this message queue, as with
            the identity's setting of that name. Then each of their client certificates may sign.

    Returns:
        What the receipt says. Check that its `sender` and `receiver` are those that you expect.

    Raises:
        ReceiptInvalid: The receipt is malformed or forged, its signer is not trusted or not among
            `signers`, or it doesn't name the message.
        IdentityError: A file can't be read, or `ca` has no CA's certificate.
        RevocationListStale: `crl` has no CRL of the signer's CA, or one of an unknown CA.
        UsageError: `receipt` is not bytes, `message_id` is not a message id, `signers` are not
            names of clients, or `crl` is missing.
    """
    if not isinstance(cast("object", receipt), bytes | bytearray | memoryview):
        raise UsageError(
            f"a receipt is bytes, such as `state.receipts[0]`, not {type(receipt).__name__}"
        )
    base_id, index = ids.parse_message_id(message_id)
    expected = None if signers is None else _clients(signers)
    # Accept only a real bool, because the text "false" would count as true.
    if not isinstance(cast("object", dedicated_issuer), bool):
        raise UsageError(f"dedicated_issuer is True or False, not {dedicated_issuer!r}")
    if crl is None and not dedicated_issuer:
        raise UsageError("give the CA's `crl`, or `dedicated_issuer=True` for a CA that has none")
    crls = () if crl is None else _blocks("X509 CRL", crl)
    if crl is not None and not crls:
        raise RevocationListStale(f"{crl} has no CRL in PEM format")
    verifier = ChainVerifier(_blocks("CERTIFICATE", ca), crls, dedicated=dedicated_issuer)
    try:
        signer = names.load(parse(receipt).chain[0])
        its_crls = [
            each for each in verifier.revocation_lists if names.issued_by(signer, each.issuer)
        ]
    except (IdentityError, *names.UNREADABLE) as error:
        raise ReceiptInvalid(f"the receipt's certificate can't be read: {error}") from error
    verified = receipts.verify(receipt, verifier, its_crls[0].this_update_ms if its_crls else 0)
    said = verified.said
    # Any client that learns a message's id can sign a receipt for it, in its own name or in a
    # group's name. So the signer must be one that the caller expects.
    if expected is not None and verified.signer not in expected:
        raise ReceiptInvalid(f"the receipt's signer, {verified.signer!r}, is not among `signers`")
    if expected is None and said.receiver != verified.signer:
        raise ReceiptInvalid(
            f"{verified.signer!r} has signed the receipt in the name of {said.receiver!r}, as any "
            "client could: name the group's members in `signers`"
        )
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


def _clients(signers: object) -> list[object]:
    several = isinstance(signers, Iterable) and not isinstance(signers, str)
    clients = list(cast("Iterable[object]", signers)) if several else [signers]
    if not clients or not all(isinstance(each, str) and ids.is_client_id(each) for each in clients):
        raise UsageError(f"signers are names of clients, for a group its members, not {signers!r}")
    return clients


def _blocks(label: str, path: str | Path) -> tuple[bytes, ...]:
    try:
        return pem.blocks(label, textfile.read_pem(Path(path)))
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error
