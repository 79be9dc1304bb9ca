"""Forged receipts, each of which only one check of `receipts.verify` stops."""

from __future__ import annotations

import msgspec
import pytest

from ciphermq.crypto import receipts
from ciphermq.errors import ReceiptInvalid
from ciphermq.protocol import grouprecord, keyrecord, receipt
from ciphermq.protocol.receipt import SettledRange
from support.security.sealing import BATCH_ID, NOW_MS, MemoryAuthority, Party

OURS = MemoryAuthority()
BOB = OURS.party("bob")
VERIFIER = OURS.verifier()


def bobs_rejection(signed_by: Party) -> bytes:
    return receipts.make(
        signed_by.signer,
        sender="alice",
        receiver="bob",
        queue="bob",
        ranges=[SettledRange(BATCH_ID, 0, 1, done=False)],
        reached_ms=NOW_MS,
        now_ms=NOW_MS,
    )


GENUINE = receipt.parse(bobs_rejection(BOB))


def body_with(**changes: object) -> bytes:
    return receipt.encode_body(msgspec.structs.replace(GENUINE.record, **changes))


def assert_refused(data: bytes, reason: str) -> None:
    with pytest.raises(ReceiptInvalid, match=reason):
        receipts.verify(data, VERIFIER, NOW_MS)


def test_a_genuine_receipt_is_accepted() -> None:
    assert receipts.verify(bobs_rejection(BOB), VERIFIER, NOW_MS).signer == "bob"


def test_a_receipt_under_another_ca_is_refused() -> None:
    assert_refused(bobs_rejection(MemoryAuthority().party("bob")), "not trusted")


def test_a_receipt_in_another_clients_name_is_refused() -> None:
    assert_refused(bobs_rejection(OURS.party("mallory")), "'mallory' has signed")


def test_a_rejection_cannot_be_changed_into_done() -> None:
    body = body_with(ranges=(SettledRange(BATCH_ID, 0, 1, done=True),))
    assert_refused(receipt.build(body, GENUINE.chain, GENUINE.signature), "forged")


def test_a_receipt_that_names_another_certificate_is_refused() -> None:
    body = body_with(certificate_sha256=OURS.party("bob").signer.certificate_sha256)
    signature = BOB.signer.sign(receipt.signed_bytes(body))
    assert_refused(receipt.build(body, GENUINE.chain, signature), "forged")


def test_a_signature_for_another_kind_of_record_is_refused() -> None:
    for kind in (keyrecord, grouprecord):
        signature = BOB.signer.sign(kind.signed_bytes(GENUINE.body))
        assert_refused(receipt.build(GENUINE.body, GENUINE.chain, signature), "forged")
