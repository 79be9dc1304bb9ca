"""Encodes and decodes the plaintext of a batch, which holds all its messages in columns.

::

    plaintext  = u8 layout (1 to 3) | u16 count | count * u64 sent | count * u32 len(properties)
                 | count * u32 len(payload) | properties ... | payloads ...
    properties = nothing, when there is neither content type nor header; else
                 str content type | u16 n | n * (str key | str value)       each key once
    str        = u16 length | UTF-8

Columns make this fast in Python: a thousand messages are packed or unpacked in a few operations on
arrays, and a payload is only copied when it is asked for. Integers are big-endian, `sent` is in
milliseconds since 1970 (to the end of the year 9999). The lengths must add up to the whole, so each
batch has exactly one encoding.

There are three layouts, all with this structure. The layout number exists so that an older release
refuses a batch that it would misread, and makes it a dead letter. Layout 1 is an ordinary batch.
Layout 2 is a manifest, the message that describes a large payload; release 2.0.0a1 does not know
manifests. Layout 3 holds messages that are resent under their original ids, which older releases
would take for new messages.

The first message can carry three extra headers that belong to the whole batch. `CRL_HEADER` has a
CRL of the sender's CA, and `NUMBER_HEADER` has the numbers of the sender's CRLs. Both headers are
encrypted and signed with the batch, so a broker that withholds a CRL can't remove them. The third
is the batch's numbering (see `numbering`). It is the last header, and doesn't count towards the
first message's limits. This module removes all three headers when it decodes a batch. Releases that
don't know them deliver them as ordinary headers.

The receiver has verified the sender before it decodes these bytes, but a verified sender can still
be faulty or hostile. So everything is checked at once, and callers need no further checks. Any
fault raises `BodyRefused`.
"""

from __future__ import annotations

import base64
import re
import struct
import sys
from array import array
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from io import BytesIO
from itertools import accumulate
from pathlib import Path
from types import MappingProxyType
from typing import Final

from ciphermq._common import limits
from ciphermq.errors import BatchTooLarge, BodyRefused, UsageError
from ciphermq.protocol import numbering as numbering_codec
from ciphermq.protocol.envelope import MAX_TIME_MS
from ciphermq.protocol.message import NO_PROPERTIES, OpenedMessage, OutgoingMessage, Properties
from ciphermq.protocol.numbering import Numbering

MAX_HEADERS: Final = 100
"""The maximum number of headers of one message. Most HTTP servers allow the same number."""


LAYOUT: Final = 1
MANIFEST_LAYOUT: Final = 2
"""The layout number of a manifest, the message that describes a large payload."""
AGAIN_LAYOUT: Final = 3
"""The layout number of a batch whose messages are resent under their original ids."""
HEAD_SIZE: Final = 3
MESSAGE_OVERHEAD: Final = 16
"""The bytes that each message takes besides its properties and payload: a time and two lengths."""

CRL_HEADER: Final = "ciphermq-revocation-list"
"""The header in which a sender forwards a CRL. Its value is the CRL (DER) in base64."""
NUMBER_HEADER: Final = "ciphermq-crl-number"
"""The header in which a sender states the sequence number of each CRL that it has, so that a
receiver can tell whether its own CRL is older. The value is a comma-separated list of
``CA.NUMBER``, where CA is the first 16 hexadecimal digits of the SHA-256 of the CA's certificate.
"""
_NUMBERS: Final = re.compile(r"[0-9a-f]{16}\.[0-9]{1,49}(,[0-9a-f]{16}\.[0-9]{1,49})*")
_NO_NUMBERS: Final[Mapping[str, int]] = MappingProxyType({})

_HEAD: Final = struct.Struct(">BH")
_ONE: Final = struct.Struct(">BHQII")
"""The head and the columns of a batch with one message."""
_U16: Final = struct.Struct(">H")
_NO_HEADERS: Final = bytes(4)
"""The start of encoded properties that have an empty content type and a header count of 0."""
_NUMBERING_PREFIX: Final = numbering_codec.HEADER_PREFIX.encode()
_NUMBERING_START: Final = _U16.pack(len(_NUMBERING_PREFIX) + 16) + _NUMBERING_PREFIX
"""The first bytes of the numbering header: its name's length and its name's fixed prefix. The name
continues with the last 16 hexadecimal digits of the batch's id.
"""
_ONLY_NUMBERS: Final = b"\0\0\0\1" + _U16.pack(len(NUMBER_HEADER)) + NUMBER_HEADER.encode()
"""The start of encoded properties whose only content is the header `NUMBER_HEADER`."""
_SWAP: Final = sys.byteorder == "little"


class Body:
    """A batch's plaintext, ready to be sealed. Its `data` can be stored, and sealed later."""

    __slots__ = ("count", "data")

    def __init__(self, data: bytes) -> None:
        """Restore a `Body` from its stored `data`.

        Raises `UsageError` if `data` is not the valid plaintext of a batch.
        """
        try:
            self.count = len(decode(data))
        except BodyRefused as error:
            raise UsageError(f"these bytes can't be sealed: {error}") from error
        self.data = data

    @classmethod
    def of(cls, messages: Sequence[OutgoingMessage], layout: int = LAYOUT) -> Body:
        """Encode messages. Raises `BatchTooLarge`, which names the limit that they exceed."""
        payloads, properties, sent = [], [], []
        for message in messages:
            payloads.append(message.payload)
            properties.append(
                encode_properties(message.content_type, message.headers)
                if message.headers or message.content_type
                else b""
            )
            sent.append(message.sent_ms)
        return cls._pack(payloads, properties, sent, layout)

    @classmethod
    def of_one(cls, message: OutgoingMessage, most: int) -> Body:
        """Do what `of` does for one message, without building columns.

        Raises `BatchTooLarge` if the plaintext would have more than `most` bytes.
        """
        payload, sent_ms = message.payload, message.sent_ms
        properties = encode_properties(message.content_type, message.headers)
        if _ONE.size + len(properties) + len(payload) > most or not 0 <= sent_ms <= MAX_TIME_MS:
            # The general code raises the error for the size, or for the time.
            encoded_size(message, most)
            cls.of([message])
        body = cls.__new__(cls)
        body.count = 1
        head = _ONE.pack(LAYOUT, 1, sent_ms, len(properties), len(payload))
        body.data = b"".join((head, properties, payload))
        return body

    @classmethod
    def of_payloads(cls, payloads: Sequence[bytes], sent_ms: int) -> Body:
        """Encode messages that have no properties and share one sent time."""
        return cls._pack(payloads, [], [sent_ms])

    @classmethod
    def _pack(
        cls,
        payloads: Sequence[bytes],
        properties: list[bytes],
        sent: list[int],
        layout: int = LAYOUT,
    ) -> Body:
        """Build the plaintext from its columns.

        `properties` may be empty if no message has any. `sent` may have a single item, which then
        applies to all messages.
        """
        count = len(payloads)
        if not 0 < count <= limits.MAX_BATCH_MESSAGES:
            raise BatchTooLarge(
                f"a batch has 1 to {limits.MAX_BATCH_MESSAGES} messages; these are {count}"
            )
        if min(sent) < 0 or max(sent) > MAX_TIME_MS:
            raise UsageError("a message's sent time is before 1970 or beyond the year 9999")
        payload_sizes = list(map(len, payloads))
        property_sizes = list(map(len, properties))
        size = HEAD_SIZE + MESSAGE_OVERHEAD * count + sum(payload_sizes) + sum(property_sizes)
        if size > limits.MAX_PLAINTEXT:
            raise BatchTooLarge(
                f"{count} messages take {size} bytes; a batch has {limits.MAX_PLAINTEXT} at most"
            )
        columns = array("Q", sent), array("I", property_sizes or [0]), array("I", payload_sizes)
        if _SWAP:
            for column in columns:
                column.byteswap()
        body = cls.__new__(cls)
        body.count = count
        times, lengths, payload_lengths = columns
        body.data = b"".join(
            (
                _HEAD.pack(layout, count),
                times * (count // len(times)),
                lengths * (count // len(lengths)),
                payload_lengths,
                *properties,
                *payloads,
            )
        )
        return body

    def with_crl(self, der: bytes) -> Body | None:
        """Return a copy with the CRL `der` in a header, or None if that would exceed a limit."""
        return self._with_header(CRL_HEADER, base64.b64encode(der).decode())

    def with_crl_numbers(self, numbers: Mapping[str, int]) -> Body | None:
        """Return a copy with the sender's CRL numbers in a header, or None if a limit forbids it.

        `numbers` maps the short id of each CA to the sequence number of its CRL.
        """
        value = ",".join(f"{issuer}.{number}" for issuer, number in numbers.items())
        return self._with_header(NUMBER_HEADER, value)

    def _with_header(self, name: str, value: str) -> Body | None:
        own = _first_properties(self.data, self.count)
        try:
            # If the application has set a header of the same name, replace its value.
            if name.encode() in own:
                first = decode_properties(own)
                others = {key: text for key, text in first.headers.items() if key != name}
                kept = encode_properties(first.content_type, others)
            else:
                kept = own
            properties, headers = _add_header(kept, _encode_header(name, value))
        except BatchTooLarge:
            return None
        if not self._has_space(own, properties, headers):
            return None
        return self._with_first(properties, self.data[0])

    def with_numbering(self, batch_id: bytes, numbering: Numbering) -> Body | None:
        """Return a copy with a header that holds `numbering`, for the batch with the id `batch_id`.

        The numbering must be the last header, so no header can be added afterwards.

        Return None if the copy would exceed the limits on a message's headers or a batch's size.
        But a numbering that asks for receipts or marks resent messages can't be left out. Such a
        numbering may exceed the limits on headers, and `BatchTooLarge` is raised for the size.
        """
        own = _first_properties(self.data, self.count)
        value = numbering_codec.encode(numbering, self.count)
        header = _numbering_name(batch_id) + _U16.pack(len(value)) + value
        properties, headers = _add_header(own, header)
        if numbering.receipts or numbering.again:
            if len(self.data) + len(properties) - len(own) > limits.MAX_PLAINTEXT:
                raise BatchTooLarge("the batch leaves no space for its numbering")
        elif not self._has_space(own, properties, headers):
            return None
        return self._with_first(properties, AGAIN_LAYOUT if numbering.again else self.data[0])

    def _has_space(self, own: bytes, properties: bytes, headers: int) -> bool:
        """Return whether the batch stays within its limits if its first message gets `properties`.

        `own` is that message's current encoded properties, and `headers` is the number of headers
        in the new `properties`.
        """
        if headers > MAX_HEADERS or len(properties) > limits.MAX_PROPERTIES:
            return False
        return len(self.data) + len(properties) - len(own) <= limits.MAX_PLAINTEXT

    def _with_first(self, properties: bytes, layout: int) -> Body:
        body = Body.__new__(Body)
        body.count = self.count
        body.data = _replace_first(self.data, self.count, properties, layout)
        return body


class Messages:
    """The messages of an opened batch. A payload is only copied when it is asked for."""

    __slots__ = (
        "_bounds",
        "_first",
        "_plaintext",
        "_properties",
        "_sent",
        "_sizes",
        "crl_numbers",
        "numbering",
        "revocation_list",
    )

    in_pieces = False
    """Whether the payload is a large one, whose chunks arrived separately from this batch."""
    file: Path | None = None
    """The file that contains the payload, or None if the payload is in memory."""

    def __init__(
        self,
        plaintext: bytes,
        sent: array[int],
        properties: list[Properties] | None,
        sizes: array[int],
        numbering: Numbering | None = None,
        first: bytes = b"",
    ) -> None:
        """Store the parts that `decode` has found in `plaintext`.

        `sizes` are the sizes of the payloads, which are the last part of the plaintext. `first` is
        the first message's encoded properties, without the numbering header.
        """
        self.numbering = numbering
        """The stream, sequence numbers and ids that the sender gave these messages, or None if the
        batch has no numbering header.
        """
        self._first = first
        self._plaintext = plaintext
        self._sent = sent
        self._properties = properties
        self._sizes = sizes
        self._bounds: list[int] | None = None
        """The offset of each payload, followed by the plaintext's end. Computed at first use."""
        self.revocation_list = _take_crl(properties) if properties else None
        """An unverified CRL (DER) that the sender has forwarded, or None if there is none."""
        self.crl_numbers = _take_numbers(properties) if properties else _NO_NUMBERS
        """The sequence number of the sender's CRL for each CA, as the sender states it."""

    def __len__(self) -> int:
        return len(self._sent)

    def __getitem__(self, index: int) -> OpenedMessage:
        return OpenedMessage(self.payload(index), self.properties(index), self._sent[index])

    def __iter__(self) -> Iterator[OpenedMessage]:
        return map(self.__getitem__, range(len(self)))

    @property
    def plaintext(self) -> bytes:
        """The batch's plaintext without its numbering header, in the form that an Inbox stores."""
        if self.numbering is None:
            return self._plaintext
        layout = MANIFEST_LAYOUT if self._plaintext[0] == MANIFEST_LAYOUT else LAYOUT
        return _replace_first(self._plaintext, len(self), self._first, layout)

    @property
    def memory(self) -> tuple[int, int]:
        """The `id()` and the size of the plaintext buffer that this object keeps in memory.

        The objects that `part` returns share their batch's buffer. The `id()` lets a caller that
        adds up memory count that buffer only once.
        """
        return id(self._plaintext), len(self._plaintext)

    @property
    def sizes(self) -> Sequence[int]:
        """The size of each payload in bytes."""
        return self._sizes

    def payload(self, index: int) -> bytes:
        """Return the payload of message `index`. Raises `IndexError` if it is not in the batch."""
        if index < 0:
            raise IndexError(f"no message has the index {index}")
        bounds = self._bounds or self._find_bounds()
        return self._plaintext[bounds[index] : bounds[index + 1]]

    def _find_bounds(self) -> list[int]:
        start = len(self._plaintext) - sum(self._sizes)
        self._bounds = list(accumulate(self._sizes, initial=start))
        return self._bounds

    def part(self, start: int, stop: int) -> Messages:
        """Return the messages from `start` up to but excluding `stop`, as a batch of their own."""
        properties = self._properties and self._properties[start:stop]
        bounds = (self._bounds or self._find_bounds())[start : stop + 1]
        return _SomeMessages(
            self._plaintext, self._sent[start:stop], properties, self._sizes[start:stop], bounds
        )

    def payloads(self) -> list[bytes]:
        """Return all payloads, in order."""
        # Reading from a stream takes half the time of slicing in a loop.
        stream = BytesIO(self._plaintext)
        stream.seek(len(self._plaintext) - sum(self._sizes))
        return list(map(stream.read, self._sizes))

    def joined_payloads(self) -> bytes | memoryview:
        """Return all payloads one after another, without copying them."""
        return memoryview(self._plaintext)[len(self._plaintext) - sum(self._sizes) :]

    def properties(self, index: int) -> Properties:
        """Return the content type and headers of message `index`."""
        return NO_PROPERTIES if self._properties is None else self._properties[index]

    def sent_ms(self, index: int) -> int:
        """Return when the application sent message `index`, in milliseconds since 1970."""
        return self._sent[index]


class _SomeMessages(Messages):
    """A part of a batch's messages, which shares its plaintext."""

    __slots__ = ()

    def __init__(
        self,
        plaintext: bytes,
        sent: array[int],
        properties: list[Properties] | None,
        sizes: array[int],
        bounds: list[int],
    ) -> None:
        # The base class's constructor would remove the CRL headers from the first message that it
        # is given. But only the first message of the whole batch carries such headers, and this
        # part may begin later. So pass no properties to the constructor, and set them here.
        super().__init__(plaintext, sent, None, sizes)
        self._properties, self._bounds = properties, bounds

    @property
    def plaintext(self) -> bytes:
        return Body.of(
            [
                OutgoingMessage(payload, properties.headers, properties.content_type, sent_ms)
                for payload, properties, sent_ms in self
            ]
        ).data

    def payloads(self) -> list[bytes]:
        return list(map(self.payload, range(len(self))))

    def joined_payloads(self) -> bytes:
        return b"".join(self.payloads())


def decode(plaintext: bytes, batch_id: bytes = b"") -> Messages:
    """Decode a batch's messages, and their numbering if the batch's id is given.

    Raises `BodyRefused` if any part is not well formed.
    """
    size = len(plaintext)
    if not HEAD_SIZE <= size <= limits.MAX_PLAINTEXT:
        raise BodyRefused(f"a batch's plaintext can't have {size} bytes")
    layout, count = _HEAD.unpack_from(plaintext)
    if not LAYOUT <= layout <= AGAIN_LAYOUT:
        raise BodyRefused(f"the body has layout {layout}; this program knows 1 to 3")
    if not 0 < count <= limits.MAX_BATCH_MESSAGES:
        raise BodyRefused(f"the body says it has {count} messages")
    columns = HEAD_SIZE + MESSAGE_OVERHEAD * count
    if columns > size:
        raise BodyRefused(f"the body is too short for its {count} messages")
    sent = _take_column("Q", plaintext, HEAD_SIZE, 8 * count)
    property_sizes = _take_column("I", plaintext, HEAD_SIZE + 8 * count, 4 * count)
    payload_sizes = _take_column("I", plaintext, HEAD_SIZE + 12 * count, 4 * count)
    payloads = columns + sum(property_sizes)
    if payloads + sum(payload_sizes) != size:
        raise BodyRefused(f"the messages' lengths do not add up to the body's {size} bytes")
    if max(sent) > MAX_TIME_MS:
        raise BodyRefused("a message's sent time is beyond the year 9999")
    others = columns + property_sizes[0]
    first, numbering = plaintext[columns:others], None
    if batch_id and _NUMBERING_PREFIX in first:
        first, numbering = _take_numbering(first, batch_id, count, layout)
    if layout == AGAIN_LAYOUT and numbering is None:
        raise BodyRefused("a body of layout 3 is sent again; this one has no numbering")
    properties = None
    if payloads > others:
        properties = _decode_all(first, plaintext, others, property_sizes[1:])
    elif first:
        decoder = _decode_only_numbers if first.startswith(_ONLY_NUMBERS) else decode_properties
        properties = [decoder(first)] + [NO_PROPERTIES] * (count - 1)
    if layout == MANIFEST_LAYOUT and properties is None:
        raise BodyRefused("a body of layout 2 is a manifest; this one has no headers")
    return Messages(plaintext, sent, properties, payload_sizes, numbering, first)


def encoded_size(message: OutgoingMessage, most: int = limits.MAX_PLAINTEXT) -> int:
    """Return the number of bytes that `message` adds to a plaintext.

    Raises `BatchTooLarge` if no plaintext of `most` bytes could hold it.
    """
    properties = b""
    if message.headers or message.content_type:
        properties = encode_properties(message.content_type, message.headers)
    size = MESSAGE_OVERHEAD + len(properties) + len(message.payload)
    if size > most - HEAD_SIZE:
        raise BatchTooLarge(
            f"a message of {len(message.payload)} bytes is too large: with its headers and "
            f"framing it takes {size}, {most - HEAD_SIZE} at most. A sender's "
            "`send` and `send_file` take any size"
        )
    return size


# --- properties -------------------------------------------------------------------------------


def encode_properties(content_type: str | None, headers: Mapping[str, str]) -> bytes:
    """Encode a content type and headers. The result is empty if there are neither.

    Raises `BatchTooLarge` if they exceed a limit, and `UsageError` if one is not text.
    """
    if not headers and not content_type:
        return b""
    if not headers and isinstance(content_type, str):
        return _encode_content_type(content_type)
    return _encode_properties(content_type or "", headers)


@lru_cache(maxsize=256)
def _encode_content_type(content_type: str) -> bytes:
    # Cached, because messages commonly have only a content type, and most have the same one.
    return _encode_properties(content_type, {})


@lru_cache(maxsize=8)
def _encode_header(name: str, value: str) -> bytes:
    # Cached, since nearly every batch has the same CRL numbers as the one before.
    return _encode_properties("", {name: value})[len(_NO_HEADERS) :]


def _add_header(properties: bytes, header: bytes) -> tuple[bytes, int]:
    """Append an encoded header to encoded properties. Return them and their new header count."""
    properties = properties or _NO_HEADERS
    at = 2 + _U16.unpack_from(properties)[0]
    headers = _U16.unpack_from(properties, at)[0] + 1
    return b"".join((properties[:at], _U16.pack(headers), properties[at + 2 :], header)), headers


def _encode_properties(content_type: str, headers: Mapping[str, str]) -> bytes:
    if len(headers) > MAX_HEADERS:
        raise BatchTooLarge(f"a message has {len(headers)} headers; {MAX_HEADERS} at most")
    try:
        texts = [text.encode() for item in headers.items() for text in item]
        texts.insert(0, content_type.encode())
    except AttributeError, UnicodeEncodeError:
        raise _not_text(content_type, headers) from None
    size = sum(map(len, texts)) + 2 * len(texts) + 2
    if size > limits.MAX_PROPERTIES:
        raise BatchTooLarge(
            f"a message's content_type and headers take {size} bytes; "
            f"{limits.MAX_PROPERTIES} at most"
        )
    parts = [part for text in texts for part in (_U16.pack(len(text)), text)]
    parts.insert(2, _U16.pack(len(headers)))
    return b"".join(parts)


def _not_text(content_type: object, headers: Mapping[str, str]) -> UsageError:
    """Return the error that names the first header or content type that is not valid text."""

    def is_text(value: object) -> bool:
        return isinstance(value, str) and value.encode(errors="ignore").decode() == value

    for name, value in headers.items():
        if not is_text(name):
            return UsageError(f"the names in `headers` must be valid text, and {name!r} is not")
        if not is_text(value):
            return UsageError(
                f"the value of {name!r} in `headers` must be valid text, not this "
                f"{type(value).__name__}: convert it, with `str` or `json.dumps`"
            )
    return UsageError(f"`content_type` must be valid text, not this {type(content_type).__name__}")


def decode_properties(data: bytes) -> Properties:
    """Decode what `encode_properties` wrote.

    Raises `BodyRefused` for anything that it would not write.
    """
    if not data:
        return NO_PROPERTIES
    if len(data) > limits.MAX_PROPERTIES:
        raise BodyRefused(f"a message's headers take {len(data)} bytes")
    content_type, at = _take_text(data, 0)
    count = int.from_bytes(data[at : at + 2], "big")
    at += 2
    if count > MAX_HEADERS:
        raise BodyRefused(f"a message has {count} headers")
    headers: dict[str, str] = {}
    for _ in range(count):
        key, at = _take_text(data, at)
        headers[key], at = _take_text(data, at)
    # Refuse a duplicate header, because one reader could take the first value and another the last.
    # Also refuse empty properties, whose only valid encoding is no bytes at all.
    if at != len(data) or len(headers) != count or not (content_type or headers):
        raise BodyRefused("a message's headers are not well formed")
    return Properties(content_type or None, MappingProxyType(headers))


_decode_only_numbers: Final = lru_cache(maxsize=8)(decode_properties)
"""A caching decoder for properties that hold nothing but the header with the sender's CRL numbers.
That header is the same in most batches. Other properties never enter this cache, because an
application's headers are secret.
"""


def _decode_all(first: bytes, plaintext: bytes, start: int, sizes: array[int]) -> list[Properties]:
    """Decode the properties of all messages.

    `first` is the first message's encoded properties. The others begin at `start` in `plaintext`
    and have the given `sizes`. Most messages have equal properties, which are decoded only once.
    """
    known = {first: decode_properties(first)}
    found = [known[first]]
    for size in sizes:
        data = plaintext[start : start + size]
        start += size
        properties = known.get(data)
        if properties is None:
            properties = known[data] = decode_properties(data)
        found.append(properties)
    return found


def _first_properties(plaintext: bytes, count: int) -> bytes:
    start, at = HEAD_SIZE + MESSAGE_OVERHEAD * count, HEAD_SIZE + 8 * count
    return plaintext[start : start + int.from_bytes(plaintext[at : at + 4], "big")]


def _replace_first(plaintext: bytes, count: int, properties: bytes, layout: int) -> bytes:
    """Return a copy of the plaintext with this layout and new properties for its first message."""
    start, at = HEAD_SIZE + MESSAGE_OVERHEAD * count, HEAD_SIZE + 8 * count
    return b"".join(
        (
            _HEAD.pack(layout, count),
            plaintext[HEAD_SIZE:at],
            len(properties).to_bytes(4, "big"),
            plaintext[at + 4 : start],
            properties,
            memoryview(plaintext)[start + int.from_bytes(plaintext[at : at + 4], "big") :],
        )
    )


def _numbering_name(batch_id: bytes) -> bytes:
    return _NUMBERING_START + batch_id[8:].hex().encode()


def _take_numbering(
    properties: bytes, batch_id: bytes, count: int, layout: int
) -> tuple[bytes, Numbering | None]:
    """Remove the numbering header from the first message's encoded properties.

    Return the remaining properties, and the decoded numbering or None if there is none.
    """
    before, found, value = properties.partition(_numbering_name(batch_id))
    if not found:
        return properties, None
    at = 2 + int.from_bytes(before[:2], "big")
    headers = int.from_bytes(before[at : at + 2], "big")
    if len(before) < at + 2 or not headers or int.from_bytes(value[:2], "big") != len(value) - 2:
        raise BodyRefused("the batch's numbering is not the last header of its first message")
    numbering = numbering_codec.decode(value[2:], count, again=layout == AGAIN_LAYOUT)
    if layout == MANIFEST_LAYOUT and numbering.runs[0].batch_id:
        raise BodyRefused("a manifest has the id of its own batch")
    own = before[:at] + _U16.pack(headers - 1) + before[at + 2 :]
    return (b"" if own == bytes(4) else own), numbering


def _take_crl(properties: list[Properties]) -> bytes | None:
    """Remove the CRL from the first message's headers and return it."""
    if (text := properties[0].headers.get(CRL_HEADER)) is None:
        return None
    try:
        der = base64.b64decode(text, validate=True)
    except ValueError:
        return None  # not base64, so this is an application's header with the same name
    properties[0] = _without(properties[0], CRL_HEADER)
    return der


def _take_numbers(properties: list[Properties]) -> Mapping[str, int]:
    """Remove the CRLs' numbers from the first message's headers and return them."""
    text = properties[0].headers.get(NUMBER_HEADER)
    if text is None or (numbers := _parse_numbers(text)) is None:
        return _NO_NUMBERS
    properties[0] = _without(properties[0], NUMBER_HEADER)
    return numbers


@lru_cache(maxsize=8)
def _parse_numbers(text: str) -> Mapping[str, int] | None:
    if not _NUMBERS.fullmatch(text):
        return None
    return MappingProxyType({each[:16]: int(each[17:]) for each in text.split(",")})


def _without(properties: Properties, header: str) -> Properties:
    content_type, headers = properties
    if len(headers) == 1 and not content_type:
        return NO_PROPERTIES
    left = {name: value for name, value in headers.items() if name != header}
    return Properties(content_type, MappingProxyType(left))


def _take_text(data: bytes, at: int) -> tuple[str, int]:
    start = at + 2
    end = start + int.from_bytes(data[at:start], "big")
    if end > len(data):
        raise BodyRefused("a message's headers are cut short")
    try:
        return data[start:end].decode(), end
    except UnicodeDecodeError:
        raise BodyRefused("a message's headers are not UTF-8") from None


# --- columns ----------------------------------------------------------------------------------


def _take_column(code: str, data: bytes, at: int, size: int) -> array[int]:
    column: array[int] = array(code, data[at : at + size])
    if _SWAP:
        column.byteswap()
    return column
