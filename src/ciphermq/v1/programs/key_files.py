"""The key files of the 1.x programs: a receiver's own key, and the keys that a sender has seen."""

from __future__ import annotations

import hmac
from pathlib import Path
from typing import Final, NamedTuple

from ciphermq._common import disk
from ciphermq.errors import IdentityError, PinnedKeyChanged
from ciphermq.v1 import keys
from ciphermq.v1.client_settings import Generation
from ciphermq.v1.keys import PRIVATE_FILE, V1Key

_KEYS_OF_1_5: Final = Path("../../create_ca_key/Rust_Key_Maker_X25519")
"""The only place where receivers of 1.5 look, relative to their own directory."""
_KEYS_OF_1_4_2: Final = Path("..") / _KEYS_OF_1_5
"""Where receivers of 1.4.2 look, which are one directory deeper."""
_PLACES: Final = (Path("keys"), Path("certs"), Path(), _KEYS_OF_1_5, _KEYS_OF_1_4_2)


class OwnKey(NamedTuple):
    """A receiver's private key, and its file."""

    key: V1Key
    path: Path
    of_1_5: bool
    """Whether only a receiver of 1.5 would have found it."""


def find_own_key(base: Path, given: Path | None) -> OwnKey:
    """The key in the file `given`, or in the first of 1.x's places under `base` that has one.
    Raises `IdentityError` when there is none."""
    if given is not None:
        return OwnKey(V1Key.load(given), given, of_1_5=False)
    for place in _PLACES:
        path = base / place / PRIVATE_FILE
        if path.exists():
            return OwnKey(V1Key.load(path), path, of_1_5=place == _KEYS_OF_1_5)
    places = ", ".join(str(base / place / PRIVATE_FILE) for place in _PLACES)
    raise IdentityError(
        f"there is no private key; it was looked for in {places}. Name it with --key, or make "
        f"a pair with `ciphermq keys make --out {base / _PLACES[0]}`"
    )


class ReceiverKeyFiles:
    """The receivers' public keys as the server last sent them, each in a file.

    Nothing proves that a key from the server is right. A changed key can be noticed, though: it may
    mean an attack (man in the middle).
    """

    def __init__(self, base: Path, generation: Generation, *, accept_new: bool) -> None:
        self._directory = base / ("certs" if generation is Generation.V1_4_0 else "keys")
        self._accept_new = accept_new

    def path(self, receiver: str) -> Path:
        """The file of `receiver`. A client id can't contain a path."""
        return self._directory / f"{receiver}_public.key"

    def load(self, receiver: str) -> bytes | None:
        """Return the key from an earlier run; None if there is none. Raises `IdentityError` for an
        invalid file."""
        path = self.path(receiver)
        return keys.load_public_key(path) if path.exists() else None

    def take(self, receiver: str, key: bytes) -> bool:
        """Store the key that the server sends now; returns whether it has changed.
        Raises `PinnedKeyChanged` for a changed key, unless new keys are accepted."""
        before = self.load(receiver)
        if before is not None and hmac.compare_digest(before, key):
            return False
        if before is not None and not self._accept_new:
            raise PinnedKeyChanged(
                f"the key of {receiver!r} had the fingerprint {keys.fingerprint(before)}, and the "
                f"server has the key {keys.fingerprint(key)} now. Ask its owner, not through the "
                "server, which one is right. If it is the new one, use --accept-new-keys once; "
                f"otherwise somebody may be reading the messages ({self.path(receiver)})"
            )
        self._directory.mkdir(parents=True, exist_ok=True)
        text = keys.write_public_key(key).encode()
        disk.write_file(self.path(receiver), text, mode=disk.PUBLIC, replace=True)
        return before is not None
