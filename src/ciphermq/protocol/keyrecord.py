"""Encodes and decodes key records. This module does no cryptography.

A key record says "messages for this client are sealed to this public key" and is signed by the
client itself. Integers are big-endian, times are in milliseconds since 1970::

    record    = "CMQR" | u32 len(body) | u16 len(chain) | u16 len(signature)
                | body | chain | signature

    body      = u8 version (1)
                | str client                  a client id
                | u8 suite | str public key   raw bytes, of the size that the suite has
                | 16 bytes key id             of suite and public key
                | u64 version of the record   rises with each new record of the client
                | u64 not before | u64 not after
                | 32 bytes                    SHA-256 of the client's certificate (DER)
    str       = u16 length | bytes

    chain     = as in a batch: u8 n | n * (u16 length | DER certificate), the client's first
    signature = ECDSA, DER, over 64 * 0x20 | "CipherMQ/2 key record" | 0 | SHA-256(body)

Each record has exactly one encoding, so equal content means an equal body. `parse` takes any bytes
and returns a value or raises `KeyRecordMalformed`; nothing it returns is verified.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq.errors import KeyRecordMalformed, UsageError
from ciphermq.protocol.envelope import KEY_ID_SIZE
from ciphermq.protocol.ids import is_client_id
from ciphermq.protocol.signedrecord import SignedRecordKind, check_key, check_time, suite_of
from ciphermq.protocol.suites import Suite

BODY_VERSION: Final = 1
_KEY: Final = struct.Struct(">BH")
_TAIL: Final = struct.Struct(f">{KEY_ID_SIZE}sQQQ32s")
_U16: Final = struct.Struct(">H")


class KeyRecord(msgspec.Struct, frozen=True):
    """The content of a key record: a client's public sealing key, as stated by that client."""

    client: str
    suite: Suite
    public_key: bytes
    key_id: bytes
    version: int
    not_before_ms: int
    not_after_ms: int
    certificate_sha256: bytes


def encode_body(record: KeyRecord) -> bytes:
    """Encode the body. Raises `UsageError` for a record that `parse` would not return unchanged."""
    try:
        name = record.client.encode()
        body = b"".join(
            [
                bytes([BODY_VERSION]),
                _U16.pack(len(name)),
                name,
                _KEY.pack(record.suite, len(record.public_key)),
                record.public_key,
                _TAIL.pack(
                    record.key_id,
                    record.version,
                    record.not_before_ms,
                    record.not_after_ms,
                    record.certificate_sha256,
                ),
            ]
        )
        # Validate the record by decoding it again, so that no client signs a record that others
        # would refuse.
        if _decode_body(body) != record:
            raise UsageError("a hash or an id in the key record has the wrong length")
    except (struct.error, UnicodeEncodeError, KeyRecordMalformed) as error:
        raise UsageError(f"the key record can't be encoded: {error}") from error
    return body


def _decode_body(body: bytes) -> KeyRecord:
    try:
        if body[0] != BODY_VERSION:
            raise KeyRecordMalformed(
                f"the key record has format version {body[0]}; this program knows {BODY_VERSION}: "
                "upgrade it"
            )
        end = 3 + _U16.unpack_from(body, 1)[0]
        client = body[3:end].decode("ascii")
        number, size = _KEY.unpack_from(body, end)
        at = end + _KEY.size
        key_id, version, not_before_ms, not_after_ms, certificate = _TAIL.unpack_from(
            body, at + size
        )
    except struct.error, IndexError:
        raise KeyRecordMalformed("the key record is cut short") from None
    except UnicodeDecodeError:
        raise KeyRecordMalformed("the key record's client is not a client id") from None
    if at + size + _TAIL.size != len(body):
        raise KeyRecordMalformed("bytes follow the key record's end")
    if not is_client_id(client):
        raise KeyRecordMalformed(f"{client[: limits.MAX_CLIENT_ID]!r} is not a client id")
    suite = suite_of(number, client)
    check_key(suite, size, client)
    check_time(f"the key record of {client!r}", version, not_before_ms, not_after_ms)
    return KeyRecord(
        client,
        suite,
        body[at : at + size],
        key_id,
        version,
        not_before_ms,
        not_after_ms,
        certificate,
    )


_KIND: Final = SignedRecordKind(b"CMQR", "key record", limits.MAX_KEY_RECORD, _decode_body)
parse: Final = _KIND.parse
build: Final = _KIND.build
signed_bytes: Final = _KIND.signed_bytes
