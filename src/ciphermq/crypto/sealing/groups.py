"""Makes a group's keys for its owner, and decrypts them for its members.

A group has a secret of 32 random bytes, from which its private key is derived. The secret is as
long as a session key, so it can be wrapped for each member in the same way::

    private key   HKDF-SHA256(secret, info "CipherMQ/2 group key" | 0 | u8 suite), as long as a
                  private key of the suite; for P-256 48 bytes, and the scalar is
                  1 + these modulo (the curve's order - 1), as in FIPS 186-5, A.2.1
    wrap          HPKE of the secret to a member's key,
                  info "CipherMQ/2 group wrap" | 0 | u16 len | group | group's key id
                  | u16 len | member | member's key id
    former keys   AES-256-GCM of n * (u8 suite | secret), the newest first, under
                  HKDF-SHA256(secret, info "CipherMQ/2 group history" | 0), nonce zero,
                  associated data u16 len | group | group's key id

A member's wrap (its encrypted copy of the secret) is not bound to the version of the group's
record. So the owner can reuse the wrap, and can renew the record even if that member has no valid
key at the moment. The owner's signature binds the wraps to the record. The nonce can be zero
because each secret encrypts only one list of former keys: a later list has a new secret.

Whoever has the current secret can decrypt the list of former secrets. That list is complete, unless
the owner rotates keys by a schedule. A former secret does not reveal any later secret.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore import keys
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import KeyRecordMalformed, WrapRefused
from ciphermq.protocol.grouprecord import (
    FORMER_KEY_SIZE,
    SECRET_SIZE,
    GroupMember,
    GroupRecord,
    WrappedSecret,
)
from ciphermq.protocol.suites import Suite

_KEY_LABEL: Final = b"CipherMQ/2 group key\0"
_WRAP_LABEL: Final = b"CipherMQ/2 group wrap\0"
_HISTORY_LABEL: Final = b"CipherMQ/2 group history\0"
_NONCE: Final = bytes(12)
_SUITES: Final = {int(suite): suite for suite in Suite}
_U16: Final = struct.Struct(">H")


@dataclass(frozen=True, slots=True)
class GroupKey:
    """One of a group's keys, present or former.

    This is not a tuple, because an error tracker uploads the items of a tuple in a traceback.
    """

    suite: Suite
    secret: bytes = field(repr=False)

    @classmethod
    def create(cls, suite: Suite) -> GroupKey:
        """Make a new key."""
        return cls(suite, secrets.token_bytes(SECRET_SIZE))

    @holds_secrets
    def opener(self) -> FileOpener:
        """Return the private key, which opens the batches that were sealed to this group key."""
        info = _KEY_LABEL + bytes([self.suite])
        return FileOpener(self.suite, keys.derive(self.suite, self.secret, info))


def wrap(group: str, key: GroupKey, member: ReceiverKey) -> GroupMember:
    """Encrypt the group's secret for `member`, and return the member's entry in the record.

    Raises `KeyRecordMalformed` if the member's key can't be used.
    """
    info = _wrap_info(group, key.opener().key_id, member.client, member.key_id)
    wrapped = keys.wrap(member.suite, member.public_key, key.secret, info)
    return GroupMember(member.client, WrappedSecret(member.suite, member.key_id, wrapped))


def check_wrappable(member: ReceiverKey) -> None:
    """Check that the group's secret can be encrypted for the member's public key.

    Raises `KeyRecordMalformed` or `AlgorithmNotApproved` if it can't.
    """
    keys.wrap(member.suite, member.public_key, bytes(SECRET_SIZE), b"")


@holds_secrets
def encrypt_former(group: str, present: GroupKey, former: Sequence[GroupKey]) -> bytes:
    """Encrypt the list of `former` keys, newest first, under the `present` key.

    `present` must be a new key. The nonce is fixed, so no key may encrypt two lists.
    """
    plain = b"".join(bytes([key.suite]) + key.secret for key in former)
    return _history_cipher(present).encrypt(_NONCE, plain, _named(group, present.opener().key_id))


@holds_secrets
def unwrap(
    group: str, suite: Suite, public_key: bytes, client: str, secret: WrappedSecret, opener: Opener
) -> GroupKey:
    """Decrypt the group's key whose public key is `public_key`. `open_keys` explains the rest."""
    info = _wrap_info(group, keys.key_id(suite, public_key), client, secret.key_id)
    try:
        key = GroupKey(suite, opener.unwrap(secret.wrap, info))
    except WrapRefused as error:
        raise KeyRecordMalformed(
            f"the secret of the group {group!r} can't be opened by {client!r}: its owner "
            "must make another record (`ciphermq groups renew`)"
        ) from error
    if key.opener().public_key != public_key:
        raise KeyRecordMalformed(f"the group {group!r} has another key than its members got")
    return key


@holds_secrets
def open_keys(
    record: GroupRecord, client: str, secret: WrappedSecret, opener: Opener
) -> tuple[GroupKey, ...]:
    """Decrypt the group's keys for its member `client`, and return them, the current key first.

    `secret` is the member's encrypted copy of the group's secret, and `opener` is the member's
    private key that decrypts it. If that key is on a token, this call blocks.

    Raises `KeyRecordMalformed` if the owner has made the record wrongly, and `TokenAway` if the
    token is unavailable.
    """
    group = record.group
    group_key_id = keys.key_id(record.suite, record.public_key)
    present = unwrap(group, record.suite, record.public_key, client, secret, opener)
    try:
        plain = _history_cipher(present).decrypt(
            _NONCE, record.former_keys, _named(group, group_key_id)
        )
        former = [
            GroupKey(_SUITES[plain[at]], plain[at + 1 : at + FORMER_KEY_SIZE])
            for at in range(0, len(plain), FORMER_KEY_SIZE)
        ]
    except InvalidTag, KeyError:
        raise KeyRecordMalformed(f"the former keys of the group {group!r} are damaged") from None
    return (present, *former)


def _wrap_info(group: str, group_key_id: bytes, member: str, key_id: bytes) -> bytes:
    return _WRAP_LABEL + _named(group, group_key_id) + _named(member, key_id)


def _named(name: str, key_id: bytes) -> bytes:
    encoded = name.encode()
    return _U16.pack(len(encoded)) + encoded + key_id


def _history_cipher(key: GroupKey) -> AESGCM:
    return AESGCM(_derive(key.secret, _HISTORY_LABEL, 32))


def _derive(secret: bytes, info: bytes, size: int) -> bytes:
    return HKDF(algorithm=hashes.SHA256(), length=size, salt=None, info=info).derive(secret)
