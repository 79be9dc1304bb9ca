"""Receipts and proofs of delivery: as they arrive, and as a client of the CA can sign them.

After a first byte of 1 comes a body to be signed, and perhaps a certificate in the signer's place.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from ciphermq.client.outbox.proofs import verify_receipt
from ciphermq.crypto import receipts
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import ReceiptInvalid
from ciphermq.identity import files
from ciphermq.protocol import ids, receipt
from ciphermq.protocol.receipt import Receipt, ranges_of
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.security.sealing import NOW_MS

COVERS = ("ciphermq.protocol.receipt", "ciphermq.crypto.receipts", "ciphermq.client.outbox.proofs")

_BOB = _pki.party("bob").signer
_VERIFIER = ChainVerifier([_pki.CA], _pki.crl())
_BATCH_ID = bytes.fromhex("01900000000070008123456789abc000")


def _signed(data: bytes) -> bytes:
    body, certificate = inputs.split(data, 2)
    chain = (certificate,) if certificate else _BOB.chain
    return receipt.build(body, chain, _BOB.sign(receipt.signed_bytes(body)))


def run(data: bytes) -> None:
    data = _signed(data[1:]) if data[:1] == b"\1" else data[1:]
    trusted = _pki.alice().path
    with suppress(ReceiptInvalid):
        proof = verify_receipt(
            data,
            ids.message_id(_BATCH_ID, 2),
            ca=trusted / files.CA_CERTIFICATES,
            crl=trusted / files.CRL,
        )
        assert proof.signer == "bob"
    signed = receipt.parse(data)
    with no_refusal():
        body = receipt.encode_body(signed.record)
        assert receipt.build(body, signed.chain, signed.signature) == data
        assert all(0 < each.bits < 1 << 1024 for each in signed.record.ranges)
    verified = receipts.verify(data, _VERIFIER, NOW_MS)
    assert verified.signer == "bob"
    assert verified.said.receiver == "bob" or "/" in verified.said.receiver


def seeds() -> Iterator[bytes]:
    ranges = (*ranges_of(_BATCH_ID, 0b1101, done=True), *ranges_of(_BATCH_ID, 2, done=False))
    for receiver in ("bob", "alice/jobs"):
        said = Receipt(_BOB.certificate_sha256, NOW_MS, NOW_MS, "alice", receiver, "work", ranges)
        yield b"\0" + _signed(receipt.encode_body(said))
        yield b"\1" + receipt.encode_body(said)
    yield b"\1" + inputs.join(receipt.encode_body(said), _BOB.chain[0])
