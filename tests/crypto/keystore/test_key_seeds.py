"""The derivation of scheduled keys, against the bytes in `tests/vectors/seeds.json`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.seeds import KeySeed
from ciphermq.protocol.suites import Suite

pytestmark = pytest.mark.extended

VECTORS = json.loads((Path(__file__).parents[2] / "vectors" / "seeds.json").read_text())


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["suite"])
def test_a_key_gives_the_keys_that_it_always_gave(vector: dict[str, Any]) -> None:
    seed = KeySeed.of_key(FileOpener(Suite[vector["suite"]], bytes.fromhex(vector["first_key"])))
    for expected in vector["days"]:
        seed = seed.advanced_to(expected["day"])
        assert expected == {
            "day": seed.day,
            "seed": seed.secret.hex(),
            "check": seed.check().hex(),
            "private_key": seed.opener().private_bytes().hex(),
            "key_id": seed.opener().key_id.hex(),
        }


def test_a_seed_neither_goes_back_nor_shows_itself() -> None:
    seed = KeySeed.create(Suite.X25519, 10)
    assert seed.advanced_to(3) == seed != KeySeed.create(Suite.X25519, 10)
    assert repr(seed.secret) not in repr(seed)
