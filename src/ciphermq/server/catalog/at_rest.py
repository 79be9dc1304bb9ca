"""Encrypts key records at rest, and loads the key that encrypts them.

Each record is encrypted with AES-256-GCM and a random nonce. The associated data bind the
ciphertext to its row::

    "CipherMQ/2 at rest" ‖ 0 ‖ u16 length ‖ client id ‖ u64 version

So an attacker who can write to the database, but has no key, can neither read a record nor move one
to another client or version. A stolen disk without the key file reveals no record.

The key file is one line of text with 64 hexadecimal digits, mode 0600. The file may also be
encrypted with a key in a hardware token. Alternatively, a command can print that line.
"""

from __future__ import annotations

import re
import secrets
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq._common import disk, key_service, limits, textfile
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore.files import is_wrapped
from ciphermq.errors import CatalogError, IdentityError

Unwrap = Callable[[Path], bytes]
"""A function that decrypts a file which a hardware token has encrypted."""

ANOTHER_AES_KEY: Final = (
    "encryption.aes_key is not the one that stored keys are encrypted with: restore that one, or "
    "have each client connect, which registers its key again"
)

_LABEL: Final = b"CipherMQ/2 at rest\0"
_DERIVATION_LABEL: Final = b"CipherMQ/2 at rest from a 1.x key\0"
_CHECK_LABEL: Final = b"CipherMQ/2 at rest check\0"
_NONCE_SIZE: Final = 12
_KEY_SIZE: Final = 32
_KEY_TEXT: Final = re.compile(r"\s*([0-9a-fA-F]{64})\s*", re.ASCII)


def undecryptable_key(message: str) -> CatalogError:
    """Return the error for a client's stored key that can't be decrypted."""
    error = CatalogError(message)
    error.is_undecryptable = True
    return error


class AtRestKey:
    """The key that encrypts the catalog's key records at rest. It is never printed."""

    def __init__(self, key: bytes, *, derived: bool = False) -> None:
        """Wrap a raw key.

        `derived` says that the key was derived from the setting ``aes_key`` of CipherMQ 1.x, which
        operators may change at any time.
        """
        self.derived = derived
        if len(key) != _KEY_SIZE:
            raise CatalogError(f"an at-rest key has {_KEY_SIZE} bytes, not {len(key)}")
        self._cipher = AESGCM(key)

    @classmethod
    @holds_secrets
    def derive(cls, aes_key: bytes) -> AtRestKey:
        """Derive the key from ``encryption.aes_key``, for a configuration without a key file.

        CipherMQ 1.x encrypts its own data with `aes_key`. Deriving a separate key ensures that
        1.x's data can't be decrypted as a key record, or the reverse.
        """
        hkdf = HKDF(algorithm=hashes.SHA256(), length=_KEY_SIZE, salt=None, info=_DERIVATION_LABEL)
        return cls(hkdf.derive(aes_key), derived=True)

    @classmethod
    @holds_secrets
    def create(cls, path: Path) -> AtRestKey:
        """Create a key file (mode 0600); raise `CatalogError` if there is one already."""
        key = secrets.token_bytes(_KEY_SIZE)
        try:
            disk.write_file(path, key.hex().encode() + b"\n")
        except FileExistsError:
            raise CatalogError(
                f"{path}: there is an at-rest key already; a new one could not open what the "
                "catalog holds"
            ) from None
        except OSError as error:
            raise CatalogError(
                f"{path}: the at-rest key can't be written: {error.strerror}"
            ) from error
        return cls(key)

    @classmethod
    @holds_secrets
    def load(cls, path: Path, unwrap: Unwrap | None = None) -> AtRestKey:
        """Read a key file; raise `CatalogError` if it is missing, malformed or readable by others.

        `unwrap` decrypts a file that a hardware token encrypted, and raises an error if it can't.
        """
        try:
            text = disk.read_private(path, limit=limits.MAX_KEY_FILE)
        except IdentityError as error:
            raise CatalogError(f"the at-rest key (storage.at_rest_key_path): {error}") from error
        if is_wrapped(text):
            if unwrap is None:
                raise CatalogError(
                    f"{path} needs a hardware token, and none is configured: name it in a section "
                    "[token]"
                )
            text = unwrap(path)
        try:
            match = _KEY_TEXT.fullmatch(textfile.decode(text))
        except UnicodeDecodeError:
            match = None
        if match is None:
            raise CatalogError(f"{path}: not an at-rest key (64 hexadecimal digits were expected)")
        return cls(bytes.fromhex(match[1]))

    @classmethod
    @holds_secrets
    def fetch(cls, command: str) -> AtRestKey:
        """Get the key from a key service by running `command`.

        Raises `KeyServiceFailed` if the command fails, and `CatalogError` if it prints no key.
        """
        setting = "storage.at_rest_key_command"
        match = _KEY_TEXT.fullmatch(key_service.fetch_secret(command, setting))
        if match is None:
            raise CatalogError(
                f"{setting} printed no at-rest key: 64 hexadecimal digits were expected, as in "
                "at-rest.key. Does its output need `| base64 -d`?"
            )
        return cls(bytes.fromhex(match[1]))

    def seal(self, client: str, version: int, record: bytes) -> bytes:
        """Encrypt `record`; return ``nonce ‖ ciphertext ‖ tag``."""
        return self.encrypt(record, _associated(client, version))

    def open(self, client: str, version: int, sealed: bytes) -> bytes:
        """Decrypt a record.

        Raises `CatalogError` if it was changed, moved or encrypted with another key.
        """
        return self.decrypt(client, sealed, _associated(client, version))

    def find(self, client: str, version: int, sealed: bytes) -> bytes | None:
        """Decrypt a record as `open` does, but return None if that fails.

        This is for callers that are storing a new record, and may overwrite an unreadable one.
        """
        try:
            return self.open(client, version, sealed)
        except CatalogError:
            return None

    def encrypt(self, data: bytes, associated: bytes) -> bytes:
        """Encrypt any data. Each kind of data needs its own label at the start of `associated`."""
        nonce = secrets.token_bytes(_NONCE_SIZE)
        return nonce + self._cipher.encrypt(nonce, data, associated)

    def decrypt(self, client: str, sealed: bytes, associated: bytes) -> bytes:
        """Reverse `encrypt`; raise a `CatalogError` that names `client` if that fails."""
        try:
            return self._cipher.decrypt(sealed[:_NONCE_SIZE], sealed[_NONCE_SIZE:], associated)
        except InvalidTag, ValueError:
            raise undecryptable_key(
                f"the stored key record of {client!r} can't be decrypted: the catalog was changed "
                "by something other than this server; have the client register its key again"
            ) from None

    def check_value(self) -> bytes:
        """Return a value that a new catalog stores, to detect a different at-rest key later."""
        nonce = secrets.token_bytes(_NONCE_SIZE)
        return nonce + self._cipher.encrypt(nonce, b"", _CHECK_LABEL)

    def matches(self, check: bytes) -> bool:
        """Whether `check` is a result of `check_value` for this key."""
        try:
            self._cipher.decrypt(check[:_NONCE_SIZE], check[_NONCE_SIZE:], _CHECK_LABEL)
        except InvalidTag, ValueError:
            return False
        return True


def _associated(client: str, version: int) -> bytes:
    name = client.encode()
    return _LABEL + struct.pack(">H", len(name)) + name + struct.pack(">Q", version)
