"""Encodes and decodes group records. This module does no cryptography.

A group record says "messages for this group are sealed to this public key, and these are its
members". The group's owner signs it. Integers are big-endian, times are in milliseconds since
1970::

    record    = "CMQG" | lengths | body | chain | signature       as in a key record

    body      = u8 version (1)
                | str group                   its owner's client id, "/", a second part
                | u8 suite | str public key   raw bytes, of the size that the suite has
                | u64 version of the record   rises with each new record of the group
                | u64 not before | u64 not after
                | 32 bytes                    SHA-256 of the owner's certificate (DER)
                | u16 n | n * member          1 to 256, ascending by client id, each once; the owner
                                              is one of them
                | u32 length | former keys    encrypted, see `ciphermq.crypto.sealing.groups`
                | n * 20 bytes                serial numbers of certificates, ascending, each once,
                                              1,024 at most
    member    = str client id | u8 suite | 16 bytes key id | the group's secret, wrapped for that
                                              key; the suite gives the size
              | str client id | u8 0          a member that has no valid key at the moment
    str       = u16 length | bytes

    signature = ECDSA, DER, over 64 * 0x20 | "CipherMQ/2 group record" | 0 | SHA-256(body)

Each record has exactly one encoding. `parse` takes any bytes and returns a value or raises
`KeyRecordMalformed`; nothing it returns is verified.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq.errors import KeyRecordMalformed, UsageError
from ciphermq.protocol.envelope import KEY_ID_SIZE
from ciphermq.protocol.ids import group_owner, is_client_id
from ciphermq.protocol.signedrecord import SignedRecordKind, check_key, check_time, suite_of
from ciphermq.protocol.suites import TAG_SIZE, Suite

MAX_GROUP_MEMBERS: Final = 256
"""The maximum number of members of a group. It limits the size of the group's record, which holds
one encrypted copy of the group's secret for each member. With ML-KEM, a copy takes 1.2 kB.
"""

MAX_FORMER_KEYS: Final = 1024
"""The maximum number of former keys in a group's record. Whenever members are removed, the group
gets a new key and its old key becomes a former key. With one removal a week, this limit lasts 20
years.
"""

MAX_GROUP_CERTIFICATES: Final = 1024
"""The maximum number of certificates in a group's record. The record lists every certificate that a
member has had since the group last got a new key. If there would be more, the group gets a new key.
"""


BODY_VERSION: Final = 1
SERIAL_SIZE: Final = 20
"""The size of a certificate's serial number in bytes. RFC 5280 allows no more."""
SECRET_SIZE: Final = 32
"""The size in bytes of a group's secret, from which the group's private key is derived."""
FORMER_KEY_SIZE: Final = 1 + SECRET_SIZE
"""A group's record also holds the keys that the group had before its current one. This is the
unencrypted size in bytes of each such key: one byte for the cipher suite, and then the secret.
"""

_KEY: Final = struct.Struct(">BH")
_MIDDLE: Final = struct.Struct(">QQQ32sH")
_U16: Final = struct.Struct(">H")
_U32: Final = struct.Struct(">I")
_NO_KEY: Final = 0


class WrappedSecret(msgspec.Struct, frozen=True):
    """A group's secret, encrypted for one sealing key of one member."""

    suite: Suite
    key_id: bytes
    """The id of the member's sealing key that decrypts `wrap`."""
    wrap: bytes


class GroupMember(msgspec.Struct, frozen=True):
    """A member of a group."""

    client: str
    secret: WrappedSecret | None
    """The group's secret for this member, or None if the member had no valid key when the group's
    key was made. Once the member registers a key, the group's next record includes its secret.
    """


class GroupRecord(msgspec.Struct, frozen=True):
    """The content of a group record: the group's key and members, as stated by its owner."""

    group: str
    suite: Suite
    public_key: bytes
    version: int
    not_before_ms: int
    not_after_ms: int
    certificate_sha256: bytes
    members: tuple[GroupMember, ...]
    """The members, sorted by client id and without duplicates. The owner is one of them."""
    former_keys: bytes
    """The group's former keys, encrypted."""
    certificates: tuple[int, ...]
    """The serial numbers of all certificates that members have had while they held the current key.

    If one of these certificates is revoked, a thief may have the group's key.
    """

    @property
    def clients(self) -> tuple[str, ...]:
        """The members' client ids."""
        return tuple(member.client for member in self.members)

    def member(self, client: str) -> GroupMember | None:
        """Return the member `client`, or None if `client` is not a member."""
        return next((each for each in self.members if each.client == client), None)


def encode_body(record: GroupRecord) -> bytes:
    """Encode the body. Raises `UsageError` for a record that `parse` would not return unchanged."""
    try:
        parts = [
            bytes([BODY_VERSION]),
            _string(record.group),
            _KEY.pack(record.suite, len(record.public_key)),
            record.public_key,
            _MIDDLE.pack(
                record.version,
                record.not_before_ms,
                record.not_after_ms,
                record.certificate_sha256,
                len(record.members),
            ),
        ]
        for member in record.members:
            parts += (_string(member.client), _encode_secret(member.secret))
        parts += (_U32.pack(len(record.former_keys)), record.former_keys)
        parts += (serial.to_bytes(SERIAL_SIZE) for serial in record.certificates)
        body = b"".join(parts)
        # Validate the record by decoding it again, so that no owner signs a record that others
        # would refuse.
        if _decode_body(body) != record:
            raise UsageError("a hash, an id or a wrap in the group record has the wrong length")
    except (struct.error, OverflowError, UnicodeEncodeError, KeyRecordMalformed) as error:
        raise UsageError(f"the group record can't be encoded: {error}") from error
    return body


def _string(text: str) -> bytes:
    data = text.encode()
    return _U16.pack(len(data)) + data


def _decode_body(body: bytes) -> GroupRecord:
    try:
        if body[0] != BODY_VERSION:
            raise KeyRecordMalformed(
                f"the group record has format version {body[0]}; this program knows "
                f"{BODY_VERSION}: upgrade it"
            )
        group, at = _take_string(body, 1)
        number, size = _KEY.unpack_from(body, at)
        start = at + _KEY.size
        version, not_before_ms, not_after_ms, certificate, count = _MIDDLE.unpack_from(
            body, start + size
        )
        members, at = _take_members(body, start + size + _MIDDLE.size, count)
        (len_former,) = _U32.unpack_from(body, at)
        at += _U32.size
        former_end = at + len_former
    except struct.error, IndexError:
        raise KeyRecordMalformed("the group record is cut short") from None
    except UnicodeDecodeError:
        raise KeyRecordMalformed("a name in the group record is not ASCII") from None
    record = GroupRecord(
        group=group,
        suite=suite_of(number, group),
        public_key=body[start : start + size],
        version=version,
        not_before_ms=not_before_ms,
        not_after_ms=not_after_ms,
        certificate_sha256=certificate,
        members=members,
        former_keys=body[at:former_end],
        certificates=_serials(body[former_end:]),
    )
    if len(record.former_keys) != len_former:
        raise KeyRecordMalformed("the group record is cut short")
    _check(record)
    return record


def _take_string(body: bytes, at: int) -> tuple[str, int]:
    start = at + 2
    end = start + _U16.unpack_from(body, at)[0]
    return body[start:end].decode("ascii"), end


def _encode_secret(secret: WrappedSecret | None) -> bytes:
    return (
        bytes([_NO_KEY]) if secret is None else bytes([secret.suite]) + secret.key_id + secret.wrap
    )


def _take_members(body: bytes, at: int, count: int) -> tuple[tuple[GroupMember, ...], int]:
    if not 0 < count <= MAX_GROUP_MEMBERS:
        raise KeyRecordMalformed(
            f"the group has {count} members; 1 to {MAX_GROUP_MEMBERS} are possible"
        )
    members: list[GroupMember] = []
    for _ in range(count):
        client, at = _take_string(body, at)
        if not is_client_id(client):
            raise KeyRecordMalformed(f"{client[: limits.MAX_CLIENT_ID]!r} is not a client id")
        if members and client <= members[-1].client:
            raise KeyRecordMalformed("the group's members are not in order, each once")
        secret, at = _take_secret(body, at, client)
        members.append(GroupMember(client, secret))
    return tuple(members), at


def _take_secret(body: bytes, at: int, client: str) -> tuple[WrappedSecret | None, int]:
    number, start = body[at], at + 1
    if number == _NO_KEY:
        return None, start
    suite = suite_of(number, client)
    middle = start + KEY_ID_SIZE
    end = middle + suite.wrap_size
    if end > len(body):
        raise KeyRecordMalformed("the group record is cut short")
    return WrappedSecret(suite, body[start:middle], body[middle:end]), end


def _serials(data: bytes) -> tuple[int, ...]:
    count, rest = divmod(len(data), SERIAL_SIZE)
    starts = range(0, len(data), SERIAL_SIZE)
    serials = tuple(int.from_bytes(data[at : at + SERIAL_SIZE]) for at in starts)
    if rest or count > MAX_GROUP_CERTIFICATES or list(serials) != sorted({*serials}):
        raise KeyRecordMalformed(
            "the certificates in the group record are too many, cut short, or not in order"
        )
    return serials


def _check(record: GroupRecord) -> None:
    group, suite = record.group, record.suite
    owner = group_owner(group)
    if owner is None:
        raise KeyRecordMalformed(f"{group[: 2 * limits.MAX_CLIENT_ID]!r} is not a group's name")
    check_key(suite, len(record.public_key), group)
    what = f"the record of {group!r}"
    check_time(what, record.version, record.not_before_ms, record.not_after_ms)
    if record.member(owner) is None:
        raise KeyRecordMalformed(f"the owner of {group!r} is not among its members")
    keys, rest = divmod(len(record.former_keys) - TAG_SIZE, FORMER_KEY_SIZE)
    if rest or not 0 <= keys <= MAX_FORMER_KEYS:
        raise KeyRecordMalformed(
            f"the former keys of {group!r} have {len(record.former_keys)} bytes"
        )


_KIND: Final = SignedRecordKind(b"CMQG", "group record", limits.MAX_GROUP_RECORD, _decode_body)
parse: Final = _KIND.parse
build: Final = _KIND.build
signed_bytes: Final = _KIND.signed_bytes
