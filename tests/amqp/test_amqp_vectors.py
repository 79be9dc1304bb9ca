"""Sealed AMQP messages against `tests/vectors/amqp.json`, by docs/internals/sealed-amqp.md."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq.amqp import format as amqp_format
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.open import verify_batch
from ciphermq.errors import BadSignature
from ciphermq.protocol.suites import Suite
from support.security.sealing import open_batch

VECTORS = json.loads((Path(__file__).parents[1] / "vectors" / "amqp.json").read_text())
KEYS = VECTORS["keys"]
MESSAGES = [(key, message) for key in KEYS for message in key["messages"]]


def read(body: bytes, session_key: bytes) -> dict[str, object]:
    """Open a message with a second implementation, written from that page alone."""
    assert body[:5] == b"CMQA\1"
    length = int.from_bytes(body[6:10], "big")
    batch, rest = body[10 : 10 + length], body[10 + length :]
    if body[5] == 1:
        size = int.from_bytes(rest[-2:], "big")
        signature, rest = rest[-2 - size : -2], rest[: -2 - size]
        certificate = x509.load_der_x509_certificate(
            bytes.fromhex(VECTORS["sender"]["certificate"])
        )
        data = b" " * 64 + b"CipherMQ/2 amqp message\0"
        data += hashlib.sha256(body[: -2 - size]).digest()
        certificate.public_key().verify(signature, data, ec.ECDSA(hashes.SHA256()))
    digest = hashlib.sha256(batch).digest()
    kdf = HKDF(hashes.SHA256(), 32, None, b"CipherMQ/2 amqp\0" + digest)
    key = kdf.derive(session_key)
    plain = AESGCM(key).decrypt(rest[:12], rest[12:], body[:6])
    at = 9 + plain[8]
    end = at + 1 + plain[at]
    size = int.from_bytes(plain[end : end + 4], "big")
    return {
        "number": int.from_bytes(rest[4:12], "big"),
        "time_ms": int.from_bytes(plain[:8], "big"),
        "exchange": plain[9:at].decode(),
        "routing_key": plain[at + 1 : end].decode(),
        "properties": plain[end + 4 : end + 4 + size].hex(),
        "content": plain[end + 4 + size :].hex(),
        "id": digest[:16].hex() + rest[4:12].hex(),
        "sealed": body.hex(),
    }


@pytest.mark.parametrize(("key", "message"), MESSAGES)
def test_a_message_reads_as_the_page_says(key: dict, message: dict) -> None:
    assert read(bytes.fromhex(message["sealed"]), bytes.fromhex(key["session_key"])) == message


def test_the_program_seals_the_same_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    vector = KEYS[0]
    batch, session_key = (bytes.fromhex(vector[name]) for name in ("key_batch", "session_key"))
    key = amqp_format.DataKey(batch, session_key, VECTORS["now_ms"])
    for message in vector["messages"]:
        random_part = bytes.fromhex(message["sealed"])[len(key.head) :][:9]
        monkeypatch.setattr(amqp_format, "os", SimpleNamespace(urandom={9: random_part}.get))
        route = amqp_format.route(message["exchange"].encode(), message["routing_key"].encode())
        body = key.seal(
            message["time_ms"],
            route,
            bytes.fromhex(message["properties"]),
            bytes.fromhex(message["content"]),
        )
        assert body.hex() == message["sealed"]


def test_a_key_batch_is_no_message_and_no_message_a_key_batch() -> None:
    """Otherwise a broker could deliver a key batch as a message that its sender never sent."""
    receiver = VECTORS["receiver"]
    opener = FileOpener(Suite[receiver["suite"]], bytes.fromhex(receiver["private_key"]))
    verifier = ChainVerifier([bytes.fromhex(VECTORS["authority"])], bytes.fromhex(VECTORS["crl"]))
    about = {"receiver": "bob", "verifier": verifier, "now_ms": VECTORS["now_ms"]}
    batch = bytes.fromhex(KEYS[0]["key_batch"])
    opened = verify_batch(batch, **about, label=derivation.AMQP_KEY_LABEL)
    session_key = opened.unwrap(Keyring([opener]))
    assert session_key.hex() == KEYS[0]["session_key"]
    assert opened.open(session_key).messages.properties(0).headers["rule"] == "orders"
    with pytest.raises(BadSignature):
        open_batch(batch, keyring=Keyring([opener]), **about)
