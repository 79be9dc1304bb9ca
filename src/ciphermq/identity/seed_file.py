"""``sealing/seeds.json``: the seeds of an identity that has a rotation schedule.

A seed is a secret from which one decryption key for each day is derived. The last seed in the file
yields the keys in use. The earlier seeds were replaced by ``--new-key``, and are kept while
messages may be sealed to their keys. All seeds are in one file, so that each change is one atomic
rename.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec

from ciphermq._common import disk, limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore import passphrase
from ciphermq.crypto.keystore.seeds import KeySeed
from ciphermq.errors import IdentityError, PassphraseError
from ciphermq.identity.sealing_keys import SEEDS
from ciphermq.protocol.suites import Suite

_FORMAT: Final = 1
_BOX_LABEL: Final = b"CipherMQ/2 seed\0"

_Day = Annotated[int, msgspec.Meta(ge=0, lt=1 << 24)]
_Time = Annotated[int, msgspec.Meta(ge=0, lt=1 << 50)]


class HeldSeed(NamedTuple):
    """A secret from which daily keys are derived, and the time when it was made.

    The seed has been advanced so that it yields only the keys that are not deleted yet.
    """

    seed: KeySeed
    made_ms: int
    """When ``--new-key`` made the seed, or 0 if the seed was derived from a key file. Each seed has
    a higher value than the one before.
    """


class Seeds(NamedTuple):
    """The content of ``seeds.json``."""

    held: tuple[HeldSeed, ...]
    """The seeds, oldest first."""
    checked_ms: int = 0
    """When a client last looked for keys to delete. This is a time that has certainly passed (see
    `ciphermq.client.rotation.retention`).
    """


class _StoredSeed(msgspec.Struct, forbid_unknown_fields=True):
    suite: Suite
    day: _Day
    made_ms: _Time
    encrypted: bool
    secret: bytes
    check: bytes


class _SeedsFormat(msgspec.Struct):
    format: int


class _StoredSeeds(_SeedsFormat, forbid_unknown_fields=True):
    checked_ms: _Time
    seeds: Annotated[list[_StoredSeed], msgspec.Meta(min_length=1)]


@holds_secrets
def read_seeds(directory: Path, password: bytes | None) -> Seeds:
    """Return the seeds in `directory`. Raises `IdentityError` when the file can't be used."""
    path = directory / SEEDS
    stored = _read(path)
    return Seeds(tuple(_opened(each, path, password) for each in stored.seeds), stored.checked_ms)


def first_day(directory: Path) -> int:
    """Return the day of the oldest key that the seeds in `directory` yield, without a password."""
    return min(each.day for each in _read(directory / SEEDS).seeds)


@holds_secrets
def write_seeds(directory: Path, seeds: Seeds, password: bytes | None) -> None:
    """Replace ``seeds.json``. The caller holds the directory's lock."""
    stored = _StoredSeeds(_FORMAT, seeds.checked_ms, [_stored(s, password) for s in seeds.held])
    disk.write_file(directory / SEEDS, msgspec.json.encode(stored) + b"\n", replace=True)


def _read(path: Path) -> _StoredSeeds:
    text = disk.read_private(path, limit=limits.MAX_TRUST_FILE)
    try:
        if (found := msgspec.json.decode(text, type=_SeedsFormat).format) != _FORMAT:
            raise IdentityError(f"{path} has format {found}: upgrade this program")
        return msgspec.json.decode(text, type=_StoredSeeds)
    except UNDECODABLE as error:
        raise _damaged(path, str(error)) from error


def _opened(stored: _StoredSeed, path: Path, password: bytes | None) -> HeldSeed:
    secret = stored.secret
    if stored.encrypted:
        if password is None:
            raise PassphraseError(f"{path} is encrypted: give its passphrase")
        secret = passphrase.open_box(password, secret, _BOX_LABEL, str(path))
    seed = KeySeed(stored.suite, stored.day, secret)
    if seed.check() != stored.check:
        raise _damaged(path, "a seed fails its check")
    return HeldSeed(seed, stored.made_ms)


def _stored(held: HeldSeed, password: bytes | None) -> _StoredSeed:
    seed, secret = held.seed, held.seed.secret
    if password is not None:
        secret = passphrase.seal(password, secret, _BOX_LABEL, passphrase.CHEAP)
    encrypted = password is not None
    return _StoredSeed(seed.suite, seed.day, held.made_ms, encrypted, secret, seed.check())


def _damaged(path: Path, why: str) -> IdentityError:
    return IdentityError(
        f"{path} is damaged ({why}): take it from another copy of this identity, or from a backup"
    )
