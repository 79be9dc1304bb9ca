"""Encrypts secrets for storage with a key-encryption key on a token.

A fresh 256-bit key encrypts the secret. The host encrypts that key with the token's public key, and
only the token can decrypt it. The file contains everything that decryption needs, except the PIN::

    CIPHERMQ TOKEN WRAPPED SECRET
        msgpack {format, method, purpose, label, serial, id, wrapped, nonce, sealed}

    method      rsa-oaep        RSAES-OAEP with SHA-1 and MGF1-SHA-1 (RFC 8017, section 7.1)
                rsa-pkcs1-v1.5  RSAES-PKCS1-v1_5 (section 7.2), for devices that lack OAEP
                p256            HPKE (RFC 9180) to the token's P-256 key, as in batches
    nonce       not random, but the public key's fingerprint and a checksum of the fingerprint. It
                identifies the token before the token gets a PIN. The fresh key encrypts only once,
                so any nonce is safe. A new field for the fingerprint would make older readers
                refuse the file. Older files have a random nonce, which fails the checksum
    sealed      AES-256-GCM of the secret; all other members but nonce are its associated data

OAEP uses SHA-1 here because every device supports it, and SoftHSM supports no other hash. This is
safe, since OAEP does not depend on collision resistance.

PKCS#1 v1.5 is used only on request. An attacker who can send a token many ciphertexts and see how
it refuses them can decrypt a ciphertext with that padding, without having the key. The risk is
limited here: a program decrypts a file once, at its start, and reveals only whether that worked.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ciphermq._common import disk, limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.crypto.keystore.files import HSM_WRAPPED
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.lookup import (
    FINGERPRINT_SIZE,
    ExpectedKey,
    find_for,
    fingerprint,
)
from ciphermq.crypto.keystore.pkcs11.objects import PublicKey
from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener, receiving_point
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import IdentityError, TokenError, WrapRefused
from ciphermq.protocol.suites import Suite

FILE: Final = "CipherMQ file"
"""The `purpose` of a secret that is a whole file, such as the broker's at-rest key."""

_FORMAT: Final = 1
_KEY_SIZE: Final = 32
_INFO: Final = b"CipherMQ/2 token wrap\0"
_OAEP: Final = padding.OAEP(padding.MGF1(hashes.SHA1()), hashes.SHA1(), None)  # noqa: S303

Method = Literal["rsa-oaep", "rsa-pkcs1-v1.5", "p256"]


class Wrapped(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a file that holds a secret encrypted with a token's key."""

    method: Method
    purpose: str
    """What the secret is for. `open` refuses the file if its caller expects another purpose."""
    label: str
    """The token's label, to help find the token."""
    serial: str
    id: bytes
    """The key's id on the token."""
    wrapped: bytes
    nonce: Annotated[bytes, msgspec.Meta(min_length=12, max_length=12)]
    sealed: bytes
    format: int = _FORMAT

    @property
    def key(self) -> ExpectedKey | None:
        """The id and fingerprint of the token's key that decrypts this secret.

        The file has no field for the fingerprint, so its `nonce` begins with the fingerprint
        instead. An older file has a random nonce, and the result is then None.
        """
        found = self.nonce[:FINGERPRINT_SIZE]
        return ExpectedKey(self.id, found) if self.nonce == _nonce(found) else None

    def find_token(self, module: str | None, name: str | None) -> TokenAddress:
        """Find the token that can decrypt this secret. See `lookup.find_for` for the arguments."""
        return find_for(module, name, TokenAddress("", self.label, self.serial), self.key)

    def encode(self) -> bytes:
        return armour(HSM_WRAPPED, msgspec.msgpack.encode(self))

    @holds_secrets
    def open(self, token: Token, purpose: str, what: str) -> bytes:
        """Decrypt the secret.

        Raises `TokenAway`, or a subclass of `TokenError`. Raises `IdentityError` if the secret was
        encrypted for another purpose or does not decrypt. `what` names the file in that error.
        """
        if self.purpose != purpose:
            raise IdentityError(f"{what} holds {self.purpose!r}, not {purpose!r}")
        if self.key is not None:
            token.expect(self.key, self.serial)
        with suppress(InvalidTag, WrapRefused, ValueError):
            key = self._open_key(token)
            return AESGCM(key).decrypt(self.nonce, self.sealed, self._bound())
        # An error that is raised while another is handled keeps the other as its `__context__`,
        # even with `from None`. That context would tell an attacker whether the RSA padding was
        # valid, which is enough to decrypt (Bleichenbacher, 1998). So we raise outside the block.
        raise IdentityError(
            f"{what} can't be decrypted with the key {self.id.hex()} on {token}: it was wrapped by "
            "another key, or is damaged"
        )

    def _open_key(self, token: Token) -> bytes:
        if self.method == "p256":
            return TokenOpener.find(token, self.id).unwrap(self.wrapped, _INFO)
        return token.decrypt(self.id, self.wrapped, oaep=self.method == "rsa-oaep")

    def _bound(self) -> bytes:
        return msgspec.msgpack.encode(
            (self.format, self.method, self.purpose, self.label, self.serial, self.id, self.wrapped)
        )


def _nonce(key_fingerprint: bytes) -> bytes:
    return (key_fingerprint + hashlib.sha256(_INFO + key_fingerprint).digest())[:12]


@holds_secrets
def seal(
    secret: bytes,
    public: PublicKey,
    address: TokenAddress,
    object_id: bytes,
    *,
    purpose: str,
    pkcs1: bool = False,
) -> Wrapped:
    """Encrypt `secret` for the key `object_id` on the token at `address`, without using the token.

    `public` is the public key of `object_id`, and its type decides the method. For an RSA key,
    `pkcs1` chooses PKCS#1 v1.5 instead of OAEP.
    """
    key, nonce = os.urandom(_KEY_SIZE), _nonce(fingerprint(public))
    name = f"the key {object_id.hex()} on {address}"
    method: Method
    if isinstance(public, rsa.RSAPublicKey):
        method = "rsa-pkcs1-v1.5" if pkcs1 else "rsa-oaep"
        wrapped = public.encrypt(key, padding.PKCS1v15() if pkcs1 else _OAEP)
    elif pkcs1:
        raise TokenError(f"{name} is no RSA key: PKCS#1 v1.5 is RSA's")
    else:
        method = "p256"
        wrapped = keys.wrap(Suite.P256, receiving_point(public, name), key, _INFO)
    made = Wrapped(
        method=method,
        purpose=purpose,
        label=address.label,
        serial=address.serial,
        id=object_id,
        wrapped=wrapped,
        nonce=nonce,
        sealed=b"",
    )
    return msgspec.structs.replace(
        made,
        # The method `_bound` returns the associated data. Calling a private method is fine here,
        # because its class is defined in this module.
        sealed=AESGCM(key).encrypt(nonce, secret, made._bound()),  # noqa: SLF001
    )


@holds_secrets
def wrap(
    secret: bytes,
    token: Token,
    object_id: bytes,
    *,
    purpose: str,
    pkcs1: bool = False,
) -> bytes:
    """Encrypt `secret` for the key `object_id` on `token`, and return the file's content.

    The result is decrypted once as a test, so that nobody deletes the original of a secret that the
    token can't recover.
    """
    public = token.public_key(object_id)
    made = seal(secret, public, token.full_address(), object_id, purpose=purpose, pkcs1=pkcs1)
    if made.open(token, purpose, "what was just wrapped") != secret:
        raise TokenError(f"{token} does not give back what its key {object_id.hex()} wrapped")
    return made.encode()


def decode(data: bytes, what: str) -> Wrapped:
    """Decode a file's content, or raise `IdentityError`. `what` names the file in the message."""
    try:
        found = msgspec.msgpack.decode(strip_armour(HSM_WRAPPED, data), type=Wrapped)
    except UNDECODABLE as error:
        raise IdentityError(f"{what} is damaged ({error}): restore it from a backup") from error
    if found.format != _FORMAT:
        raise IdentityError(f"{what} has format {found.format}: upgrade this program")
    return found


def read(path: Path) -> Wrapped:
    """Read the file `path`, which holds a token-encrypted secret, without decrypting the secret."""
    return decode(disk.read_private(path, limit=limits.MAX_KEY_FILE), str(path))
