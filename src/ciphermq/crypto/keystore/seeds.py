"""Derives a sealing key for each day from a seed. A later seed does not reveal earlier keys.

Days count from 1970-01-01 in UTC. HKDF is HKDF-SHA256 (RFC 5869) without a salt::

    seed(0)       HKDF(a private key, info "CipherMQ/2 first seed" | 0 | u8 suite), 32 bytes
    seed(d)       HKDF(seed(d - 1), info "CipherMQ/2 next seed" | 0 | u32 d), 32 bytes
    private key   `keys.derive` of seed(d), info "CipherMQ/2 scheduled key" | 0 | u8 suite
    check         HKDF(seed(d), info "CipherMQ/2 seed check" | 0 | u8 suite | u32 d), 16 bytes

The seed of a day yields the keys of that day and of all later days. So all copies of an identity
derive the same keys without exchanging a message, and replacing a seed with a later one destroys
the earlier keys. An identity that rotates its keys on a schedule registers only some days' keys at
the broker. The keys themselves don't depend on the schedule, so the schedule can change at any
time.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq.crypto import fips
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.protocol.suites import Suite

_SEED_SIZE: Final = 32
_CHECK_SIZE: Final = 16
_FIRST_LABEL: Final = b"CipherMQ/2 first seed\0"
_NEXT_LABEL: Final = b"CipherMQ/2 next seed\0"
_KEY_LABEL: Final = b"CipherMQ/2 scheduled key\0"
_CHECK_LABEL: Final = b"CipherMQ/2 seed check\0"
_SHA256: Final = hashes.SHA256()


@dataclass(frozen=True, slots=True)
class KeySeed:
    """The secret from which a client's sealing keys are derived, one key for each day.

    A seed gives the key of its `day`, counted from 1970-01-01, and the keys of all later days. It
    reveals no earlier key.
    """

    suite: Suite
    day: int
    secret: bytes = field(repr=False)

    @classmethod
    def create(cls, suite: Suite, day: int) -> KeySeed:
        """Make a random seed, which can't be derived from any earlier key or seed."""
        fips.check_suite(suite)
        return cls(suite, day, secrets.token_bytes(_SEED_SIZE))

    @classmethod
    def of_key(cls, key: FileOpener) -> KeySeed:
        """Derive the first seed of a chain of daily seeds from an existing private key.

        Each day's seed is derived from the previous day's. This one is the seed of day 0, which is
        1970-01-01, and `advanced_to` gives any later day's. The same key always gives the same
        seed.
        """
        return cls(key.suite, 0, _derive(key.private_bytes(), _FIRST_LABEL + bytes([key.suite])))

    def advanced_to(self, day: int) -> KeySeed:
        """Return the seed of `day`, or a copy of this seed if `day` is not after `self.day`."""
        secret = self.secret
        for each in range(self.day + 1, day + 1):
            secret = _derive(secret, _NEXT_LABEL + each.to_bytes(4))
        return KeySeed(self.suite, max(day, self.day), secret)

    def opener(self) -> FileOpener:
        """Return the private key of this seed's day.

        Raises `AlgorithmNotApproved` if FIPS 140 mode is on and excludes the seed's suite.
        """
        info = _KEY_LABEL + bytes([self.suite])
        return FileOpener(self.suite, keys.derive(self.suite, self.secret, info))

    def check(self) -> bytes:
        """Return a checksum to store with the seed.

        Without it, a damaged seed would silently give wrong keys.
        """
        info = _CHECK_LABEL + bytes([self.suite]) + self.day.to_bytes(4)
        return _derive(self.secret, info, _CHECK_SIZE)


def _derive(secret: bytes, info: bytes, size: int = _SEED_SIZE) -> bytes:
    return HKDF(_SHA256, size, None, info).derive(secret)
