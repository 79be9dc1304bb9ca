"""A receiver's private key in this process's memory, and its file format.

The file is one PEM block (RFC 7468) with one of two labels::

    CIPHERMQ PRIVATE KEY              u8 suite | 16 bytes key id | private key
    CIPHERMQ ENCRYPTED PRIVATE KEY    u8 suite | 16 bytes key id | box of the private key

A box is a secret encrypted with a passphrase; `ciphermq.crypto.keystore.passphrase` has its format.
The box authenticates the suite and key id in front of it, so they can't be changed. Loading a key
checks its key id. A damaged file is therefore reported at once, instead of showing up later as
batches that fail to open.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from ciphermq._common import disk, limits
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore import keys, passphrase
from ciphermq.crypto.keystore.armour import armour, label_of, strip_armour
from ciphermq.errors import IdentityError, PassphraseError
from ciphermq.protocol.envelope import KEY_ID_SIZE
from ciphermq.protocol.suites import Suite

REFERENCE: Final = "CIPHERMQ TOKEN KEY"
"""The PEM label of a file that refers to a private key on a hardware token."""

HSM_WRAPPED: Final = "CIPHERMQ TOKEN WRAPPED SECRET"
"""The PEM label of a file that holds a secret encrypted with a key on a hardware token. See
`ciphermq.crypto.keystore.pkcs11.wrapping`.
"""

_PLAIN: Final = "CIPHERMQ PRIVATE KEY"
_ENCRYPTED: Final = "CIPHERMQ ENCRYPTED PRIVATE KEY"
_BOX_LABEL: Final = b"CipherMQ/2 private key\0"
_HEAD: Final = 1 + KEY_ID_SIZE


class FileOpener:
    """A receiver's private key in memory."""

    blocking: Final = False

    @holds_secrets
    def __init__(self, suite: Suite, private_key: bytes) -> None:
        """Load the raw key. Raises `IdentityError` if it is not a private key of `suite`."""
        self._key = keys.load_private(suite, private_key)
        self._bytes = private_key
        self.suite = suite
        self.public_key = keys.public_bytes(suite, private_key)
        self.key_id = keys.key_id(suite, self.public_key)

    def __repr__(self) -> str:
        return f"<{self.suite.name} private key {self.key_id.hex()}>"

    def private_bytes(self) -> bytes:
        """Return the raw private key, so that the caller can encrypt it anew or derive a seed."""
        return self._bytes

    def unwrap(self, wrap: bytes, info: bytes) -> bytes:
        return keys.unwrap(self.suite, self._key, wrap, info)

    @classmethod
    @holds_secrets
    def load(cls, path: Path, secret: bytes | None = None) -> FileOpener:
        """Load the key in the file `path`, and decrypt it with the passphrase `secret` if needed.

        Raises `PassphraseError` if the passphrase is missing or wrong, and `IdentityError` for any
        other fault.
        """
        data = disk.read_private(path, limit=limits.MAX_KEY_FILE)
        return decode_key(data, str(path), secret)


@holds_secrets
def encode_key(
    suite: Suite,
    private_key: bytes,
    secret: bytes | None = None,
    cost: passphrase.Cost = passphrase.STRONG,
) -> bytes:
    """Return the content of a key file, encrypted if a passphrase is given as `secret`."""
    head = bytes([suite]) + keys.key_id(suite, keys.public_bytes(suite, private_key))
    if secret is None:
        return armour(_PLAIN, head + private_key)
    box = passphrase.seal(secret, private_key, _BOX_LABEL + head, cost)
    return armour(_ENCRYPTED, head + box)


@holds_secrets
def decode_key(data: bytes, what: str, secret: bytes | None = None) -> FileOpener:
    """Load the key from a key file's content. This is the reverse of `encode_key`.

    The passphrase `secret` is ignored if the file is not encrypted. Raises `IdentityError`, in
    whose message `what` names the file.
    """
    encrypted = is_encrypted(data, what)
    try:
        content = strip_armour(_ENCRYPTED if encrypted else _PLAIN, data)
    except ValueError as error:
        raise IdentityError(f"{what} is damaged: {error}") from error
    try:
        suite = Suite(content[0])
    except ValueError, IndexError:
        raise IdentityError(f"{what} holds a key of a suite that this program lacks") from None
    head, private_key = content[:_HEAD], content[_HEAD:]
    if encrypted:
        if secret is None:
            raise PassphraseError(f"{what} is encrypted: give its passphrase")
        private_key = passphrase.open_box(secret, private_key, _BOX_LABEL + head, what)
    try:
        opener = FileOpener(suite, private_key)
    except IdentityError as error:
        raise IdentityError(f"{what} is damaged: {error}") from error
    if opener.key_id != head[1:]:
        raise IdentityError(f"{what} is damaged: it does not hold the key that it names")
    return opener


def is_elsewhere(data: bytes) -> bool:
    """Return whether a key file's content only refers to a key on a token.

    `ciphermq.crypto.keystore.pkcs11.key_file` describes such files.
    """
    return label_of(data) == REFERENCE


def is_wrapped(data: bytes) -> bool:
    """Return whether a file's content is a secret that only a token can decrypt."""
    return label_of(data) == HSM_WRAPPED


def is_encrypted(data: bytes, what: str) -> bool:
    """Return whether a key file's content needs a passphrase.

    Raises `IdentityError` if `data` is not a key file. `what` names the file in the message.
    """
    label = label_of(data)
    if label not in (_PLAIN, _ENCRYPTED):
        raise IdentityError(f"{what} is not a CipherMQ private key file")
    return label == _ENCRYPTED
