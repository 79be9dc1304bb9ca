"""Encrypts secrets with a passphrase: scrypt (RFC 7914), then AES-256-GCM.

An encrypted secret is called a box::

    box = magic "CMQP" | u8 version = 1 | u8 log2 n | u8 r | u8 p | salt[16] | nonce[12] | sealed

The header, including the nonce, and the caller's label are authenticated. So neither can be
changed, and a box made for one purpose does not open for another.

FIPS 140 mode excludes scrypt. In that mode a box has version 2, its key comes from PBKDF2 with
HMAC-SHA256 and n rounds, and r and p are 0.
"""

from __future__ import annotations

import os
import struct
import unicodedata
from contextlib import suppress
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.pbkdf2 import PBKDF2HMAC
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from ciphermq._common import limits, textfile
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto import fips
from ciphermq.errors import PassphraseError, SecretDamaged

MAX_SCRYPT_MEMORY: Final = 1024 * limits.MIB
"""The most memory that scrypt may use to open a passphrase-protected file. This is eight times what
CipherMQ's own files need. A file states its own scrypt parameters, so without the limit an
untrusted file could exhaust the memory.
"""

MAX_SCRYPT_PASSES: Final = 16
"""The most scrypt passes (its parameter p) that a passphrase-protected file may ask for, so that a
file from elsewhere can't take unbounded time to open.
"""

MAX_PBKDF2_LOG: Final = 24
"""The base-2 logarithm of the most PBKDF2 rounds that a passphrase-protected file may ask for. Only
files made in FIPS 140 mode use PBKDF2. The limit is 16 times the rounds of CipherMQ's own files.
"""


_HEAD: Final = struct.Struct(">4s B B B B 16s 12s")
_MAGIC: Final = b"CMQP"
_SCRYPT: Final = 1
_PBKDF2: Final = 2
_TAG: Final = 16


class Cost(NamedTuple):
    """The parameters that set the cost of one guess at a passphrase.

    scrypt uses 128 * `n` * `r` bytes of memory and makes `p` passes. PBKDF2 runs `iterations`
    rounds.
    """

    n: int
    r: int
    p: int
    iterations: int


STRONG: Final = Cost(n=1 << 17, r=8, p=1, iterations=1 << 20)
"""The default cost. Each guess takes 128 MiB and about half a second, which is the strongest scrypt
setting that OWASP recommends.
"""

CHEAP: Final = Cost(n=1 << 4, r=8, p=1, iterations=1 << 10)
"""A negligible cost. Use it only in tests, or if the "passphrase" is 32 random bytes, which nobody
can guess.
"""


@holds_secrets
def seal(
    passphrase: bytes, secret: bytes, label: bytes, cost: Cost = STRONG, *, for_fips: bool = False
) -> bytes:
    """Encrypt `secret` with `passphrase`. Decrypting needs the same `passphrase` and `label`.

    With `for_fips`, the box opens in FIPS 140 mode even if this process is not in that mode.
    """
    salt, nonce = os.urandom(16), os.urandom(12)
    _check_not_empty(passphrase)
    if for_fips or fips.active():
        numbers = (_PBKDF2, cost.iterations.bit_length() - 1, 0, 0)
        key = _pbkdf2(passphrase, salt, cost.iterations)
    else:
        numbers = (_SCRYPT, cost.n.bit_length() - 1, cost.r, cost.p)
        key = _scrypt(passphrase, salt, cost.n, cost.r, cost.p)
    head = _HEAD.pack(_MAGIC, *numbers, salt, nonce)
    return head + AESGCM(key).encrypt(nonce, secret, head + label)


@holds_secrets
def open_box(passphrase: bytes, box: bytes, label: bytes, what: str) -> bytes:
    """Decrypt `box`, a result of `seal`, and return the secret.

    Raises `PassphraseError` if the passphrase is wrong, and `SecretDamaged` if no passphrase would
    open the box. `what` names the box in these errors.
    """
    if len(box) < _HEAD.size + _TAG:
        raise SecretDamaged(f"{what} is cut short: copy it again from where it was made")
    magic, version, log_n, r, p, salt, nonce = _HEAD.unpack_from(box)
    if magic != _MAGIC or version not in (_SCRYPT, _PBKDF2):
        raise SecretDamaged(f"{what} has a format this program doesn't know")
    _check_not_empty(passphrase)
    if version == _PBKDF2:
        if log_n > MAX_PBKDF2_LOG:
            raise SecretDamaged(f"{what} asks for 2^{log_n} rounds of PBKDF2: it is damaged")
        key = _pbkdf2(passphrase, salt, 1 << log_n)
    else:
        fips.refuse(f"{what} is encrypted with scrypt, which")
        key = _scrypt_of_box(passphrase, salt, log_n, r, p, what)
    try:
        return AESGCM(key).decrypt(nonce, box[_HEAD.size :], box[: _HEAD.size] + label)
    except InvalidTag:
        raise PassphraseError(f"the passphrase for {what} is wrong: try again") from None


@holds_secrets
def open_with(phrase: str, box: bytes, label: bytes, what: str) -> bytes:
    """Decrypt like `open_box`, but try each encoding of `phrase` that `spellings` returns."""
    *others, last = spellings(phrase)
    for each in others:
        with suppress(PassphraseError):
            return open_box(each, box, label, what)
    return open_box(last, box, label, what)


def opens_in_fips_mode(box: bytes) -> bool:
    """Return whether the key of `box` comes from PBKDF2, which FIPS 140 mode allows."""
    return box.startswith(_MAGIC + bytes([_PBKDF2]))


def to_bytes(phrase: str) -> bytes:
    """Encode a typed passphrase, so that every keyboard and every file gives the same bytes.

    The text is normalised as in RFC 8265, section 4.2. A byte-order mark and surrounding white
    space are removed, because users can't see them.
    """
    phrase = phrase.removeprefix(textfile.MARK).strip()
    _check_not_empty(phrase)
    return unicodedata.normalize("NFC", phrase).encode()


def spellings(phrase: str) -> tuple[bytes, ...]:
    """Return each encoding of the passphrase with which a secret may have been encrypted.

    The first is the result of `to_bytes`. The others keep the surrounding white space, or add a
    byte-order mark. A passphrase that was read from a file may have included those when the secret
    was encrypted, and the user must still be able to type it.
    """
    _check_not_empty(phrase)
    exact = unicodedata.normalize("NFC", phrase.removeprefix(textfile.MARK))
    plain = exact.strip()
    found = (plain, exact, textfile.MARK + plain, textfile.MARK + exact)
    return tuple(dict.fromkeys(each.encode() for each in found if each))


def _check_not_empty(passphrase: bytes | str) -> None:
    # A secret encrypted with an empty passphrase would look protected, but anyone could decrypt it.
    if not passphrase:
        raise PassphraseError(
            "the passphrase is empty: give one, or choose explicitly to have none"
        )


def _scrypt_of_box(passphrase: bytes, salt: bytes, log_n: int, r: int, p: int, what: str) -> bytes:
    memory = r << log_n + 7  # 128 * n * r
    if not (log_n and 0 < memory <= MAX_SCRYPT_MEMORY and 0 < p <= MAX_SCRYPT_PASSES):
        raise SecretDamaged(
            f"{what} asks for scrypt n=2^{log_n} r={r} p={p}, far more than any of our files: it "
            "is damaged"
        )
    try:
        return _scrypt(passphrase, salt, 1 << log_n, r, p)
    except (MemoryError, ValueError) as error:
        # OpenSSL reports parameters that scrypt does not allow with the same error as a lack of
        # memory, so the message names both causes.
        raise SecretDamaged(
            f"{what} asks for scrypt n=2^{log_n} r={r} p={p}, which can't be done here: it is "
            "damaged, or there is too little memory"
        ) from error


def _scrypt(passphrase: bytes, salt: bytes, n: int, r: int, p: int) -> bytes:
    return Scrypt(salt=salt, length=32, n=n, r=r, p=p).derive(passphrase)


def _pbkdf2(passphrase: bytes, salt: bytes, iterations: int) -> bytes:
    kdf = PBKDF2HMAC(hashes.SHA256(), length=32, salt=salt, iterations=iterations)
    return kdf.derive(passphrase)
