"""The format that all signed records share: a body, a certificate chain and a signature.

::

    record    = 4 bytes magic | u32 len(body) | u16 len(chain) | u16 len(signature)
                | body | chain | signature

    signature = ECDSA, DER, over 64 * 0x20 | "CipherMQ/2 " | name of the kind | 0 | SHA-256(body)

The lengths add up to the whole, so each record has one encoding. `ciphermq.protocol.keyrecord` and
`ciphermq.protocol.grouprecord` define the bodies.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from hashlib import sha256
from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq.errors import BatchError, KeyRecordMalformed, UsageError
from ciphermq.protocol.envelope import MAX_TIME_MS, Buffer, decode_chain, encode_chain
from ciphermq.protocol.suites import Suite

MAX_VERSION: Final = (1 << 63) - 1
"""The highest version that a record may have. It is the largest signed 64-bit integer."""

_HEAD: Final = struct.Struct(">4sIHH")
_SUITES: Final = {int(suite): suite for suite in Suite}


class SignedRecord[RecordT](msgspec.Struct, frozen=True):
    """A decoded record with its certificate chain and signature. Not verified."""

    record: RecordT
    body: bytes
    chain: tuple[bytes, ...]
    """DER certificates, the signer's first."""
    signature: bytes


class SignedRecordKind[RecordT]:
    """Builds and parses the records of one kind, such as key records or receipts."""

    def __init__(
        self, magic: bytes, what: str, most: int, decode: Callable[[bytes], RecordT]
    ) -> None:
        """Define a kind of record.

        `what` is the kind's name in error messages and in the signature label. `most` is the
        maximum size of a whole record, and `decode` decodes a record's body.
        """
        self._magic, self._what, self._most, self._decode = magic, what, most, decode
        self._signed = b"\x20" * 64 + f"CipherMQ/2 {what}\0".encode()

    def signed_bytes(self, body: bytes) -> bytes:
        """Return the bytes that are signed for `body`.

        They begin with a label that names this kind of record. So a signature that was made for a
        batch, or for another kind of record, can't be passed off as a signature of this kind.
        """
        return self._signed + sha256(body).digest()

    def build(self, body: bytes, chain: tuple[bytes, ...], signature: bytes) -> bytes:
        """Build a record from its parts."""
        chain_bytes = encode_chain(chain)
        if not 0 < len(signature) <= limits.MAX_SIGNATURE:
            raise UsageError(f"a signature of {len(signature)} bytes can't be sent")
        head = _HEAD.pack(self._magic, len(body), len(chain_bytes), len(signature))
        return head + body + chain_bytes + signature

    def parse(self, data: Buffer) -> SignedRecord[RecordT]:
        """Decode a record.

        Raises `KeyRecordMalformed` if `data` is not exactly one record of this kind.
        """
        what = self._what
        if len(data) > self._most:
            raise KeyRecordMalformed(f"the {what} has {len(data)} bytes; {self._most} at most")
        data = bytes(data)
        if len(data) < _HEAD.size:
            raise KeyRecordMalformed(f"{len(data)} bytes are too few for a {what}")
        magic, len_body, len_chain, len_signature = _HEAD.unpack_from(data)
        if magic != self._magic:
            raise KeyRecordMalformed(f"these bytes are not a {what}")
        if _HEAD.size + len_body + len_chain + len_signature != len(data):
            raise KeyRecordMalformed(f"the {what}'s parts do not add up to {len(data)} bytes")
        if not 0 < len_signature <= limits.MAX_SIGNATURE:
            raise KeyRecordMalformed(f"the {what} has a signature of {len_signature} bytes")
        body_end = _HEAD.size + len_body
        try:
            chain = decode_chain(data[body_end : body_end + len_chain])
        except BatchError as error:
            raise KeyRecordMalformed(f"the {what}'s chain is wrong: {error}") from error
        body = data[_HEAD.size : body_end]
        return SignedRecord(self._decode(body), body, chain, data[body_end + len_chain :])


def suite_of(number: int, whose: str) -> Suite:
    """Return the suite with this number, or raise `KeyRecordMalformed` if it is unknown.

    `whose` is the client or group that owns the key, for the error message.
    """
    suite = _SUITES.get(number)
    if suite is None:
        raise KeyRecordMalformed(
            f"the key of {whose!r} has the unknown suite {number}: upgrade this program"
        )
    return suite


def check_key(suite: Suite, size: int, whose: str) -> None:
    """Raise `KeyRecordMalformed` for a public key that doesn't have the size of its suite."""
    if size != suite.public_key_size:
        raise KeyRecordMalformed(
            f"the key of {whose!r} has {size} bytes, not the {suite.public_key_size} of a "
            f"{suite.name} key"
        )


def check_time(what: str, version: int, not_before_ms: int, not_after_ms: int) -> None:
    """Raise `KeyRecordMalformed` if a record's version or validity period is out of range.

    `what` names the record in the error message.
    """
    if not 0 < version <= MAX_VERSION:
        raise KeyRecordMalformed(f"{what} has version {version}")
    if not not_before_ms < not_after_ms <= MAX_TIME_MS:
        raise KeyRecordMalformed(f"{what} expires before it becomes valid")
    if not_after_ms - not_before_ms > limits.MAX_KEY_RECORD_LIFETIME * 1000:
        raise KeyRecordMalformed(f"{what} is for more than 365 days")
