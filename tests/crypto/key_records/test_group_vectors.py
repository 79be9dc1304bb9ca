"""The program against the bytes in `tests/vectors/groups.json`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from ciphermq import errors
from ciphermq.crypto import group_records
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.crypto.sealing import groups
from ciphermq.protocol import grouprecord
from ciphermq.protocol.suites import Suite

VECTORS = json.loads((Path(__file__).parents[2] / "vectors" / "groups.json").read_text())
VERIFIER = ChainVerifier([bytes.fromhex(VECTORS["authority"])], bytes.fromhex(VECTORS["crl"]))


def verify(record: str) -> group_records.VerifiedGroup:
    return group_records.verify(
        bytes.fromhex(record),
        expected_group="alice/jobs",
        verifier=VERIFIER,
        now_ms=VECTORS["now_ms"],
    )


@pytest.mark.parametrize("vector", VECTORS["accepted"], ids=lambda vector: vector["suite"])
def test_a_record_means_what_it_always_meant(vector: dict[str, Any]) -> None:
    found = verify(vector["record"])
    assert (found.group, found.suite.name) == (vector["group"], vector["suite"])
    assert found.public_key.hex() == vector["public_key"]
    for name in ("version", "not_before_ms", "not_after_ms"):
        assert getattr(found, name) == vector[name]
    assert found.clients == tuple(member["client"] for member in vector["members"])
    assert [f"{serial:040x}" for serial in found.certificates] == vector["certificates"]
    signed = grouprecord.parse(bytes.fromhex(vector["record"]))
    assert grouprecord.encode_body(signed.record) == signed.body
    assert grouprecord.signed_bytes(signed.body).hex() == vector["signed_bytes"]


@pytest.mark.parametrize("vector", VECTORS["accepted"], ids=lambda vector: vector["suite"])
def test_every_member_gets_every_key(vector: dict[str, Any]) -> None:
    found = verify(vector["record"])
    for shown, member in zip(vector["members"], found.members, strict=True):
        assert member.secret is not None
        opener = FileOpener(Suite[shown["suite"]], bytes.fromhex(shown["private_key"]))
        assert [
            {
                "suite": key.suite.name,
                "secret": key.secret.hex(),
                "private_key": key.opener().private_bytes().hex(),
                "key_id": key.opener().key_id.hex(),
            }
            for key in groups.open_keys(found, member.client, member.secret, opener)
        ] == vector["keys"]


@pytest.mark.parametrize("vector", VECTORS["refused"], ids=lambda vector: vector["name"])
def test_each_invalid_vector_is_refused_with_its_own_error(vector: dict[str, Any]) -> None:
    with pytest.raises(errors.KeyRecordError) as caught:
        verify(vector["record"])
    assert caught.value.code == vector["error"]
