"""Receipts: as they arrive, and with a body that a client with a valid certificate has signed."""

from __future__ import annotations

from collections.abc import Iterator

from ciphermq.crypto import receipts
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.protocol import receipt
from ciphermq.protocol.receipt import Receipt, ranges_of
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.sealing import NOW_MS

COVERS = ("ciphermq.protocol.receipt", "ciphermq.crypto.receipts")

_BOB = _pki.party("bob").signer
_VERIFIER = ChainVerifier([_pki.CA], _pki.crl())


def _signed(body: bytes) -> bytes:
    return receipt.build(body, _BOB.chain, _BOB.sign(receipt.signed_bytes(body)))


def run(data: bytes) -> None:
    data = _signed(data[1:]) if data[:1] == b"\1" else data[1:]
    signed = receipt.parse(data)
    with no_refusal():
        body = receipt.encode_body(signed.record)
        assert receipt.build(body, signed.chain, signed.signature) == data
        assert all(0 < each.bits < 1 << 1024 for each in signed.record.ranges)
    verified = receipts.verify(data, _VERIFIER, NOW_MS)
    assert verified.signer == "bob"
    assert verified.said.receiver == "bob" or "/" in verified.said.receiver


def seeds() -> Iterator[bytes]:
    ranges = (*ranges_of(bytes(16), 0b1101, done=True), *ranges_of(bytes(16), 2, done=False))
    for receiver in ("bob", "alice/jobs"):
        said = Receipt(_BOB.certificate_sha256, NOW_MS, NOW_MS, "alice", receiver, "work", ranges)
        yield b"\0" + _signed(receipt.encode_body(said))
        yield b"\1" + receipt.encode_body(said)
