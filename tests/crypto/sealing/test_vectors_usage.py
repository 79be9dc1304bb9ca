"""Other languages can parse the vectors' certificates, and the former vectors still open."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from ciphermq.crypto import key_records
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import BatchError, KeyRecordError
from ciphermq.protocol.suites import Suite
from support.security.sealing import open_batch

VECTORS = Path(__file__).parents[2] / "vectors"
FORMER_USAGE = x509.ObjectIdentifier("2.25.272402170948052064726047398667311455824")
FORMER_DER = x509.ExtendedKeyUsage([FORMER_USAGE]).public_bytes()[2:].hex()


def former(name: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The vectors, and the arguments for checking them."""
    text = (VECTORS / "former_usage" / name).read_text(encoding="utf-8")
    assert FORMER_DER in text
    vectors = json.loads(text)
    verifier = ChainVerifier([bytes.fromhex(vectors["authority"])], bytes.fromhex(vectors["crl"]))
    return vectors, {"verifier": verifier, "now_ms": vectors["now_ms"]}


@pytest.mark.parametrize("path", sorted(VECTORS.glob("*.json")), ids=lambda path: path.name)
def test_no_vector_has_the_former_usage(path: Path) -> None:
    """Go refuses a certificate whose object identifier has a number above 31 bits."""
    assert FORMER_DER not in path.read_text(encoding="utf-8")


def test_batches_with_the_former_usage_open_or_fail_as_before() -> None:
    vectors, checking = former("batches.json")

    def plaintext(batch: dict[str, Any], receiver: str) -> str:
        client = vectors["clients"][receiver]
        keyring = Keyring(
            [FileOpener(Suite[client["suite"]], bytes.fromhex(client["private_key"]))]
        )
        sealed = bytes.fromhex(batch["sealed"])
        opened = open_batch(sealed, receiver=receiver, keyring=keyring, **checking)
        return opened.messages.plaintext.hex()

    for batch in vectors["batches"]:
        assert {plaintext(batch, name) for name in batch["receivers"]} == {batch["plaintext"]}
    for batch in vectors["refused"]:
        with pytest.raises(BatchError) as caught:
            plaintext(batch, "bob")
        assert caught.value.code == batch["error"], batch["name"]


def test_key_records_with_the_former_usage_verify_or_fail_as_before() -> None:
    vectors, checking = former("key_records.json")
    for each in vectors["accepted"]:
        record = bytes.fromhex(each["record"])
        found = key_records.verify(record, expected_client=each["client"], **checking)
        assert found.public_key.hex() == each["public_key"]
    bob = vectors["accepted"][0]
    checking["highest_version"] = bob["version"]
    checking["pinned_key_sha256"] = bytes.fromhex(bob["certificate_key_sha256"])
    for each in vectors["refused"]:
        with pytest.raises(KeyRecordError) as caught:
            key_records.verify(bytes.fromhex(each["record"]), expected_client="bob", **checking)
        assert caught.value.code == each["error"], each["name"]
