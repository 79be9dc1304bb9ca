"""Writes ``seeds.json``: the keys of a rotation schedule, with every step to them.

    python tests/vectors/make_seeds.py

The derivation is written from docs/internals/identity-files.md, with the standard library's HMAC.
"""

from __future__ import annotations

import hmac
import json
from pathlib import Path
from typing import Any

from ciphermq.crypto.keystore import keys
from ciphermq.protocol.suites import Suite

PATH = Path(__file__).with_name("seeds.json")
DAYS = (0, 1, 2, 20_811)
P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


def hkdf(secret: bytes, info: bytes, size: int) -> bytes:
    """RFC 5869 with SHA-256, without a salt."""
    key, block, output = hmac.digest(bytes(32), secret, "sha256"), b"", b""
    while len(output) < size:
        block = hmac.digest(key, block + info + bytes([len(output) // 32 + 1]), "sha256")
        output += block
    return output[:size]


def of_day(suite: Suite, day: int, seed: bytes) -> dict[str, Any]:
    """What follows from the seed of one day."""
    info = b"CipherMQ/2 scheduled key\0" + bytes([suite])
    private_key = hkdf(seed, info, suite.private_key_size)
    if suite is Suite.P256:
        private_key = (int.from_bytes(hkdf(seed, info, 48)) % (P256_ORDER - 1) + 1).to_bytes(32)
    check = hkdf(seed, b"CipherMQ/2 seed check\0" + bytes([suite]) + day.to_bytes(4), 16)
    return {
        "day": day,
        "seed": seed.hex(),
        "check": check.hex(),
        "private_key": private_key.hex(),
        "key_id": keys.key_id(suite, keys.public_bytes(suite, private_key)).hex(),
    }


def main() -> None:
    """Write the file."""
    vectors = []
    for suite in Suite:
        first_key = bytes(range(1, suite.private_key_size + 1))
        seed, days = hkdf(first_key, b"CipherMQ/2 first seed\0" + bytes([suite]), 32), []
        for day in range(DAYS[-1] + 1):
            if day in DAYS:
                days.append(of_day(suite, day, seed))
            seed = hkdf(seed, b"CipherMQ/2 next seed\0" + (day + 1).to_bytes(4), 32)
        vectors.append({"suite": suite.name, "first_key": first_key.hex(), "days": days})
    PATH.write_text(json.dumps(vectors, indent=1) + "\n")


if __name__ == "__main__":
    main()
