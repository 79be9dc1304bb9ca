"""Encodes and decodes the parts of a sealed batch. This module does no cryptography.

A batch begins with the lengths of its five parts, which then follow. The part called P is the
batch's unencrypted header. Integers are big-endian, and times are milliseconds since 1970, up to
the end of the year 9999::

    batch     = "CMQ2" | u32 len(P) | u32 len(wraps) | u32 len(body) | u16 len(chain)
                | u16 len(signature) | P | wraps | body | chain | signature

    P         = u8 version (2)
                | str sender                  a client id
                | 32 bytes                    SHA-256 of the sender's certificate (DER)
                | 16 bytes batch id           UUIDv7 whose last ten bits are zero
                | u64 created | u64 expires   expires 0: never
                | str exchange | str routing key
                                              at most 255 bytes each, no control characters
                | u16 count                   messages in the body, 1 to 1024
                | 32 bytes                    K_commit
                | u8 n | n * receiver         1 to 32, ascending by name, each once
                                              4,096 bytes at most in all
    receiver  = str name | 16 bytes key id | u8 suite       a client id or a group's name
    str       = u16 length | UTF-8

    wraps     = the wrapped session keys in the order of the receivers; the suite gives the size
    body      = AES-256-GCM ciphertext and tag of the plaintext in `ciphermq.protocol.body`
    chain     = u8 n | n * (u16 length | DER certificate)     the sender's first
    signature = ECDSA, DER; `ciphermq.crypto.sealing` says what it covers

Each batch has exactly one encoding: the lengths add up to the whole, nothing may follow, and
receivers are in order. So equal content means equal bytes, and no part can be read in two ways.

The broker calls `read_header` once for each batch and stores the rest unread. A receiver calls
`parse`. Both take any bytes and return a value or raise a `BatchError`; lengths are checked against
`ciphermq._common.limits` before anything is copied.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq.errors import (
    BatchTooLarge,
    MalformedBatch,
    UnsupportedSuite,
    UnsupportedVersion,
    UsageError,
)
from ciphermq.protocol.ids import is_batch_id, is_client_id, is_receiver
from ciphermq.protocol.suites import TAG_SIZE, Suite

FORMAT_VERSION: Final = 2
MAGIC: Final = b"CMQ2"
KEY_ID_SIZE: Final = 16
HASH_SIZE: Final = 32
MAX_TIME_MS: Final = 253_402_300_799_999
"""The last millisecond of the year 9999, the latest time that a `datetime` can hold."""

Buffer = bytes | bytearray | memoryview

_HEAD: Final = struct.Struct(">4sIIIHH")
_MIDDLE: Final = struct.Struct(">32s16sQQ")
_TAIL: Final = struct.Struct(">H32sB")
_KEY: Final = struct.Struct(">16sB")
_BATCH: Final = struct.Struct(">16sQQ")
"""The last fields of `_MIDDLE`, which differ for each batch: its id, creation time and expiry."""
_CONTENT: Final = struct.Struct(">H32s")
"""The first fields of `_TAIL`, which differ for each batch: the message count, and the commitment
to the session key.
"""
_U16: Final = struct.Struct(">H")
_HEADER_OVERHEAD: Final = 1 + 3 * _U16.size + _MIDDLE.size + _TAIL.size
"""The size of a header without its receivers and the text of sender, exchange and routing key."""
_RECEIVER_OVERHEAD: Final = _U16.size + _KEY.size
_EXAMPLE_ID: Final = bytes.fromhex("00000000000070008000000000000000")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_SUITES: Final = {int(suite): suite for suite in Suite}
_MIN_MESSAGE: Final = 16
"""The size of an empty message in the body, which is its time and two lengths."""
_MIN_BODY: Final = TAG_SIZE + 3


class ReceiverRef(msgspec.Struct, frozen=True):
    """One receiver in a batch's header, with the id of the key that can decrypt the batch."""

    client: str
    """A client id, or a group's name."""
    key_id: bytes
    """The 16-byte id of the receiver's key, from `ciphermq.crypto.keystore.keys.key_id`."""
    suite: Suite


class Header(msgspec.Struct, frozen=True):
    """The readable header of a batch. The sender's signature binds it to the rest."""

    sender: str
    certificate_sha256: bytes
    batch_id: bytes
    created_ms: int
    expires_ms: int
    """When the batch expires, or 0 if it never does."""
    exchange: str
    routing_key: str
    count: int
    commitment: bytes
    """A value derived from the session key (K_commit in the format's description). A receiver
    checks its copy of the session key against this value before decrypting the body, so all
    receivers that accept the batch use the same key.
    """
    receivers: tuple[ReceiverRef, ...]
    """The receivers, sorted by name and without duplicates."""


class Envelope:
    """The parts of a batch. The large ones are views of the bytes given to `parse`."""

    __slots__ = ("body", "chain", "header", "header_bytes", "signature", "wraps")

    def __init__(
        self,
        header: Header,
        header_bytes: bytes,
        wraps: memoryview,
        body: memoryview,
        chain: tuple[bytes, ...],
        signature: bytes,
    ) -> None:
        self.header = header
        self.header_bytes = header_bytes
        self.wraps = wraps
        self.body = body
        self.chain = chain
        """The sender's certificate chain as unparsed DER, the sender's own certificate first."""
        self.signature = signature

    def wrap_of(self, index: int) -> bytes:
        """Return the session key as encrypted for the receiver at `index` in the header."""
        receivers = self.header.receivers
        start = sum(ref.suite.wrap_size for ref in receivers[:index]) if index else 0
        return bytes(self.wraps[start : start + receivers[index].suite.wrap_size])


# --- the header P -----------------------------------------------------------------------------


def check_header_size(
    receivers: Sequence[str], *, sender: str = "", exchange: str = "", routing_key: str = ""
) -> None:
    """Raise `BatchTooLarge` if a header with these names would be over its limit.

    32 client ids always fit. A group's name can be twice as long as a client id, so only 23 groups
    are sure to fit. The limit can't be raised, because released brokers and receivers enforce it.
    """
    names = "".join((sender, exchange, routing_key, *receivers)).encode(errors="replace")
    size = _HEADER_OVERHEAD + _RECEIVER_OVERHEAD * len(receivers) + len(names)
    if size > limits.MAX_HEADER_P:
        raise BatchTooLarge(
            f"the names of the sender, the route and {len(receivers)} receivers need a header of "
            f"{size} bytes; {limits.MAX_HEADER_P} at most. Use shorter names, or several senders "
            "with fewer receivers each"
        )


def encode_header(header: Header) -> bytes:
    """Encode a batch's unencrypted header.

    Raises `BatchTooLarge` for too many messages, receivers or bytes. Raises `UsageError` for any
    other header that `decode_header` would not return unchanged.
    """
    if len(header.receivers) > limits.MAX_RECEIVERS:
        raise _count_error("receivers", len(header.receivers), limits.MAX_RECEIVERS)
    try:
        receivers = [
            part
            for ref in header.receivers
            for part in (_string(ref.client), _KEY.pack(ref.key_id, ref.suite))
        ]
        encoded = b"".join(
            [
                bytes([FORMAT_VERSION]),
                _string(header.sender),
                _MIDDLE.pack(
                    header.certificate_sha256,
                    header.batch_id,
                    header.created_ms,
                    header.expires_ms,
                ),
                _string(header.exchange),
                _string(header.routing_key),
                _TAIL.pack(header.count, header.commitment, len(header.receivers)),
                *receivers,
            ]
        )
        check_header_size(
            [ref.client for ref in header.receivers],
            sender=header.sender,
            exchange=header.exchange,
            routing_key=header.routing_key,
        )
        # Validate the header by decoding it again, so that no header is sent that a broker would
        # refuse.
        if decode_header(encoded) != header:
            raise UsageError("a hash or an id in the batch's header has the wrong length")
    except (struct.error, UnicodeEncodeError, MalformedBatch) as error:
        raise UsageError(f"the batch's header can't be encoded: {error}") from error
    return encoded


class HeaderTemplate:
    """Encodes the headers of batches that have the same sender, receivers and route.

    The shared fields are encoded and checked once, in the constructor. `encode` adds only the
    fields that differ for each batch.
    """

    def __init__(
        self,
        sender: str,
        certificate_sha256: bytes,
        exchange: str,
        routing_key: str,
        receivers: tuple[ReceiverRef, ...],
    ) -> None:
        """Encode the shared fields. Raises the same errors as `encode_header`."""
        example = encode_header(
            Header(
                sender,
                certificate_sha256,
                batch_id=_EXAMPLE_ID,
                created_ms=0,
                expires_ms=0,
                exchange=exchange,
                routing_key=routing_key,
                count=1,
                commitment=bytes(HASH_SIZE),
                receivers=receivers,
            )
        )
        names = _string(exchange) + _string(routing_key)
        start = 1 + len(_string(sender)) + HASH_SIZE
        self._before = example[:start]
        self._names = names
        self._receivers = example[start + _BATCH.size + len(names) + _CONTENT.size :]

    def encode(
        self, batch_id: bytes, created_ms: int, expires_ms: int, count: int, commitment: bytes
    ) -> bytes:
        """Return the encoded header of one batch.

        Raises `UsageError` for an invalid batch id or a time that is out of range.
        """
        if not is_batch_id(batch_id):
            raise UsageError(f"{batch_id.hex()} is not a batch id (a UUIDv7, ten bits zero)")
        if not (0 <= created_ms <= MAX_TIME_MS and 0 <= expires_ms <= MAX_TIME_MS):
            raise UsageError("the batch's times are before 1970 or beyond the year 9999")
        return b"".join(
            (
                self._before,
                _BATCH.pack(batch_id, created_ms, expires_ms),
                self._names,
                _CONTENT.pack(count, commitment),
                self._receivers,
            )
        )


def decode_header(data: Buffer) -> Header:
    """Decode a batch's unencrypted header. `data` must be that header and nothing more."""
    if len(data) > limits.MAX_HEADER_P:
        raise BatchTooLarge(
            f"the batch's header has {len(data)} bytes; {limits.MAX_HEADER_P} at most"
        )
    return _decode_header(bytes(data))[0]


@lru_cache(maxsize=64)
def _decode_header(p: bytes) -> tuple[Header, int]:
    """Decode a header. Return it, and the size that the batch's wrapped session keys must have.

    The latest results are cached: a receiver reads a header when the batch arrives, and again when
    it opens the batch.
    """
    try:
        # The version is checked first, because another version may have other fields.
        if p[0] != FORMAT_VERSION:
            raise UnsupportedVersion(
                f"the batch has format version {p[0]}; this program knows {FORMAT_VERSION}"
            )
        name, at = _take_string(p, 1)
        sender = _client(name)
        certificate_sha256, batch_id, created_ms, expires_ms = _MIDDLE.unpack_from(p, at)
        name, at = _take_string(p, at + _MIDDLE.size)
        exchange = _name(name)
        name, at = _take_string(p, at)
        routing_key = _name(name)
        count, commitment, n = _TAIL.unpack_from(p, at)
        receivers, wraps = _receivers(p[at + _TAIL.size :], n)
    except struct.error, IndexError:
        raise MalformedBatch("the batch's header is cut short") from None
    if not 0 < count <= limits.MAX_BATCH_MESSAGES:
        raise _count_error("messages", count, limits.MAX_BATCH_MESSAGES)
    if not is_batch_id(batch_id):
        raise MalformedBatch(f"{batch_id.hex()} is not a batch id (a UUIDv7, ten bits zero)")
    if created_ms > MAX_TIME_MS or expires_ms > MAX_TIME_MS:
        raise MalformedBatch("the batch's times are beyond the year 9999")
    header = Header(
        sender,
        certificate_sha256,
        batch_id,
        created_ms,
        expires_ms,
        exchange,
        routing_key,
        count,
        commitment,
        receivers,
    )
    return header, wraps


# A sender's batches mostly have the same names and receivers, so the functions that decode and
# check them are cached.


@lru_cache(maxsize=1024)
def _receivers(data: bytes, n: int) -> tuple[tuple[ReceiverRef, ...], int]:
    """Decode the `n` receivers that end a header.

    Return them, and the total size of the session keys that are wrapped for them.
    """
    if not 0 < n <= limits.MAX_RECEIVERS:
        raise _count_error("receivers", n, limits.MAX_RECEIVERS)
    receivers: list[ReceiverRef] = []
    at = wraps = 0
    for _ in range(n):
        name, at = _take_string(data, at)
        client = _receiver(name)
        key_id, number = _KEY.unpack_from(data, at)
        at += _KEY.size
        suite = _SUITES.get(number)
        if suite is None:
            raise UnsupportedSuite(
                f"receiver {client!r} has the unknown cryptographic suite {number}"
            )
        # The receivers must be sorted and unique. Otherwise one batch would have several encodings,
        # and a receiver that is named twice could be given two session keys.
        if receivers and client <= receivers[-1].client:
            raise MalformedBatch("the batch's receivers are not in order, each once")
        receivers.append(ReceiverRef(client, key_id, suite))
        wraps += suite.wrap_size
    if at != len(data):
        raise MalformedBatch(f"{len(data) - at} bytes too many follow the batch's header")
    return tuple(receivers), wraps


def _string(text: str) -> bytes:
    data = text.encode()
    return _U16.pack(len(data)) + data


def _take_string(p: bytes, at: int) -> tuple[bytes, int]:
    """Return the bytes of the length-prefixed string at `at`, and the position after it."""
    start = at + 2
    end = start + (p[at] << 8 | p[at + 1])
    if end > len(p):
        raise MalformedBatch("the batch's header is cut short")
    return p[start:end], end


def _text(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise MalformedBatch("a name in the batch's header is not UTF-8") from None


@lru_cache(maxsize=1024)
def _client(data: bytes) -> str:
    client = _text(data)
    if not is_client_id(client):
        raise MalformedBatch(f"{client[: limits.MAX_CLIENT_ID]!r} is not a client id")
    return client


def _receiver(data: bytes) -> str:
    name = _text(data)
    if not is_receiver(name):
        raise MalformedBatch(
            f"{name[: limits.MAX_CLIENT_ID]!r} is not a client id or a group's name"
        )
    return name


@lru_cache(maxsize=1024)
def _name(data: bytes) -> str:
    """Decode and check an exchange's name or a routing key."""
    name = _text(data)
    if len(data) > limits.MAX_NAME:
        raise MalformedBatch(f"an exchange or routing key has over {limits.MAX_NAME} bytes")
    # Names are shown on terminals, where a control character could rewrite what an operator sees.
    if _CONTROL.search(name):
        raise MalformedBatch(f"the name {name!r} has control characters")
    return name


def _count_error(what: str, number: int, most: int) -> BatchTooLarge | MalformedBatch:
    if number:
        return BatchTooLarge(f"the batch has {number} {what}; {most} at most")
    return MalformedBatch(f"the batch has no {what}")


# --- the chain --------------------------------------------------------------------------------


@lru_cache(maxsize=64)
def encode_chain(certificates: tuple[bytes, ...]) -> bytes:
    """Encode a certificate chain, leaf first. Raises `UsageError` if it is empty or over 4 KiB."""
    total = 1 + sum(2 + len(der) for der in certificates)
    if not certificates or not all(certificates) or total > limits.MAX_CHAIN:
        raise UsageError(
            f"a certificate chain of {len(certificates)} certificates and {total} bytes "
            f"can't be sent: 1 at least, {limits.MAX_CHAIN} bytes at most"
        )
    parts = [bytes([len(certificates)])]
    for der in certificates:
        parts += (_U16.pack(len(der)), der)
    return b"".join(parts)


@lru_cache(maxsize=64)
def decode_chain(data: bytes) -> tuple[bytes, ...]:
    """Split a chain into its unparsed DER certificates, leaf first. There must be at least one."""
    if len(data) > limits.MAX_CHAIN:
        raise BatchTooLarge(f"the chain has {len(data)} bytes; {limits.MAX_CHAIN} at most")
    certificates = []
    at = 1
    for _ in range(data[0] if data else 0):
        start = at + 2
        at = start + int.from_bytes(data[at:start], "big")
        if at > len(data) or at == start:
            raise MalformedBatch("the sender's certificate chain is cut short")
        certificates.append(data[start:at])
    if not certificates or at != len(data):
        raise MalformedBatch("the sender's certificate chain is empty, or bytes follow it")
    return tuple(certificates)


# --- the whole --------------------------------------------------------------------------------


def build(
    header_bytes: bytes, wraps: Buffer, body: Buffer, chain: tuple[bytes, ...], signature: bytes
) -> bytes:
    """Build a batch from its parts.

    Raises `UsageError` or `BatchTooLarge` if the parts don't fit together.
    """
    try:
        data = join(header_bytes, wraps, body, chain, signature)
        _check_fit(*_decode_header(header_bytes), len(wraps), len(body))
    except (struct.error, MalformedBatch) as error:
        raise UsageError(f"a batch can't be built of these parts: {error}") from error
    return data


def join(
    header_bytes: bytes, wraps: Buffer, body: Buffer, chain: tuple[bytes, ...], signature: bytes
) -> bytes:
    """Build a batch like `build`, but without checking that the parts fit together.

    Raises `BatchTooLarge` if a part exceeds its limit.
    """
    parts = (header_bytes, wraps, body, encode_chain(chain), signature)
    head = _HEAD.pack(MAGIC, *map(len, parts))
    _check_parts(head, _HEAD.size + sum(map(len, parts)))
    return b"".join((head, *parts))


def read_header(data: Buffer) -> Header:
    """Read the header of a batch, and check that the lengths of the batch's parts add up.

    The broker does this for every batch, so the other parts are neither read nor copied.
    """
    len_p, len_wraps, len_body, _, _ = _check_parts(data, len(data))
    header, wraps_size = _decode_header(bytes(data[_HEAD.size : _HEAD.size + len_p]))
    _check_fit(header, wraps_size, len_wraps, len_body)
    return header


def parse(data: Buffer) -> Envelope:
    """Split a batch into its parts. This checks the format, but verifies no signature."""
    len_p, len_wraps, len_body, len_chain, _ = _check_parts(data, len(data))
    view = memoryview(data)
    wraps = _HEAD.size + len_p
    body = wraps + len_wraps
    chain = body + len_body
    signature = chain + len_chain
    header_bytes = bytes(view[_HEAD.size : wraps])
    header, wraps_size = _decode_header(header_bytes)
    _check_fit(header, wraps_size, len_wraps, len_body)
    return Envelope(
        header,
        header_bytes,
        view[wraps:body],
        view[body:chain],
        decode_chain(bytes(view[chain:signature])),
        bytes(view[signature:]),
    )


def _check_parts(head: Buffer, total: int) -> tuple[int, int, int, int, int]:
    """Return the lengths of a batch's five parts, which are stated in its first bytes, `head`.

    The parts are the header, the wrapped keys, the body, the certificate chain and the signature.
    Their lengths must be within their limits, and add up to the batch's size `total`.
    """
    if total < _HEAD.size:
        raise MalformedBatch(f"{total} bytes are too few for a sealed batch")
    magic, len_p, len_wraps, len_body, len_chain, len_signature = _HEAD.unpack_from(head)
    if magic != MAGIC:
        if magic[:3] == MAGIC[:3]:
            raise UnsupportedVersion(
                f"the batch's format is {magic!r}; this program knows {MAGIC!r}"
            )
        raise MalformedBatch("these bytes are not a sealed batch")
    if len_p > limits.MAX_HEADER_P:
        raise _size_error("header", len_p, limits.MAX_HEADER_P)
    if len_body > limits.MAX_PLAINTEXT + TAG_SIZE:
        raise _size_error("body", len_body, limits.MAX_PLAINTEXT + TAG_SIZE)
    if len_chain > limits.MAX_CHAIN:
        raise _size_error("certificate chain", len_chain, limits.MAX_CHAIN)
    if len_signature > limits.MAX_SIGNATURE:
        raise _size_error("signature", len_signature, limits.MAX_SIGNATURE)
    if _HEAD.size + len_p + len_wraps + len_body + len_chain + len_signature != total:
        raise MalformedBatch(f"the batch's parts do not add up to its {total} bytes")
    if not len_chain or not len_signature:
        raise MalformedBatch("the batch has no certificate chain or no signature")
    return len_p, len_wraps, len_body, len_chain, len_signature


def _size_error(part: str, size: int, most: int) -> BatchTooLarge:
    return BatchTooLarge(f"the batch's {part} has {size} bytes; {most} at most")


def _check_fit(header: Header, wraps_size: int, len_wraps: int, len_body: int) -> None:
    """Check that the wrapped keys and the body have sizes that are possible for this header."""
    if len_wraps != wraps_size:
        raise MalformedBatch(f"the receivers' wraps have {len_wraps} bytes, not {wraps_size}")
    # The broker counts consumers' credit and queues' limits by the message count in the header. So
    # don't let a header claim more messages than its body could hold.
    if len_body < _MIN_BODY + _MIN_MESSAGE * header.count:
        raise MalformedBatch(f"a body of {len_body} bytes can't hold {header.count} messages")
