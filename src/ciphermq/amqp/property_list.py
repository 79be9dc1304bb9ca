"""A message's properties as AMQP 0.9.1 encodes them in a content header: flags, then a value for
each flag that is set.

The published properties are sealed byte for byte, since re-encoding can change them. Outside the
seal, RabbitMQ gets a separate list with the properties that it needs.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final, NamedTuple

from ciphermq.amqp.field_table import FIXED_FIELDS, LONG_FIELDS, Field, fields
from ciphermq.amqp.property_values import DEPTH_LIMIT, flag_of, from_encoded, to_encoded
from ciphermq.errors import AmqpFault, BodyRefused, UsageError

CONTENT_TYPE: Final = "application/vnd.ciphermq.amqp"
"""The readable content type of every sealed message."""

ID: Final = b"x-ciphermq-id"
SENDER: Final = b"x-ciphermq-sender"
REASON: Final = b"x-ciphermq-reason"
UNPROVED: Final = b"x-ciphermq-unproved"
"""Lists the values that RabbitMQ's interceptors added to a delivery, joined by commas."""
_OWN: Final = re.compile(rb"x-ciphermq-", re.IGNORECASE)
"""The headers with this prefix come from the program that opens a message, and from nobody else.
Some frameworks ignore the case of header names."""

WORKING_HEADERS: Final = frozenset(
    {b"CC", b"BCC", b"x-delay", b"x-stream-filter-value", b"x-deduplication-header"}
)
"""Headers that RabbitMQ or its plug-ins act on. They are outside the seal as well."""

_REPORTED: Final = re.compile(
    rb"x-(death|first-death-(exchange|queue|reason)|last-death-(exchange|queue|reason)"
    rb"|delivery-count|acquired-count|stream-offset|received-from|shovelled|shovelled-by"
    rb"|shovelled-timestamp|stream-filter-value)"
)
"""RabbitMQ's own headers: the consumer gets them as RabbitMQ reports them. They are outside the
seal when an application publishes a message again, since RabbitMQ uses them to detect cycles."""
_STAMPS: Final = frozenset({b"timestamp_in_ms", b"x-routed-by"})
"""Headers that RabbitMQ's interceptors add, together with the timestamp property."""
_FILTER: Final = b"x-stream-filter-value"
_SPECIAL: Final = re.compile(
    rb"x-(death|first-|last-|deliv|acqui|strea|recei|shove)|(?i:x-ciph)|BCC"
)
"""Matches a table that may contain a reserved field: one that a delivery must not take from the
seal."""

_CONTENT_TYPE: Final = 0x8000
_CONTENT_ENCODING: Final = 0x4000
_HEADERS: Final = 0x2000
_DELIVERY_MODE: Final = 0x1000
_PRIORITY: Final = 0x0800
_REPLY_TO: Final = 0x0200
_EXPIRATION: Final = 0x0100
_TIMESTAMP: Final = 0x0040
_USER_ID: Final = 0x0010
_ORDER: Final = tuple(1 << bit for bit in range(15, 1, -1))
_SIZES: Final = {_DELIVERY_MODE: 1, _PRIORITY: 1, _TIMESTAMP: 8}
"""The sizes of the values that are neither strings nor a table."""
_OUTSIDE: Final = _DELIVERY_MODE | _PRIORITY | _EXPIRATION | _USER_ID
_DIRECT_REPLY: Final = b"amq.rabbitmq.reply-to"
_TABLE: Final = ord("F")
_ARRAY: Final = ord("A")

Values = dict[int, bytes]
"""The encoded values of a property list, by flag."""


@lru_cache(1024)
def _flags_of(flags: int) -> tuple[int, ...]:
    if flags & 0x0003:
        raise ValueError("it has flags that AMQP 0.9.1 gives no meaning")
    return tuple(flag for flag in _ORDER if flags & flag)


def split(encoded: bytes) -> Values:
    """The values of a property list. Raises `ValueError` when it is not well formed."""
    if len(encoded) < 2:
        raise ValueError("it has no flags")
    values: Values = {}
    at, size = 2, len(encoded)
    for flag in _flags_of(encoded[0] << 8 | encoded[1]):
        if flag == _HEADERS:
            end = at + 4 + int.from_bytes(encoded[at : at + 4], "big")
        elif (length := _SIZES.get(flag)) is not None:
            end = at + length
        else:
            end = at + 1 + encoded[at] if at < size else size + 1
        if end > size:
            raise ValueError("a property is longer than the list")
        values[flag] = encoded[at:end]
        at = end
    if at != size:
        raise ValueError("it has bytes after the last property")
    return values


def join(values: Values) -> bytes:
    """The property list with these values."""
    parts = [value for flag in _ORDER if (value := values.get(flag)) is not None]
    return b"".join((sum(values).to_bytes(2, "big"), *parts))


class _Layout(NamedTuple):
    """The offsets of a property list's headers. Without headers, both are where they would be."""

    headers: int
    headers_end: int


def _layout(encoded: bytes) -> _Layout:
    """Find the headers without splitting the list. Raises `ValueError` as `split` does."""
    headers = end = 0
    at = 2
    try:
        for step in _steps(encoded[0] << 8 | encoded[1]):
            if not step:
                at += 1 + encoded[at]
            elif step > 0:
                at += step
            else:
                headers = end = at
                if step == _HAS_HEADERS:
                    at = end = at + 4 + int.from_bytes(encoded[at : at + 4], "big")
    except IndexError:
        at = -1
    if at != len(encoded):
        raise ValueError("its length is not that of its properties")
    return _Layout(headers, end)


_HAS_HEADERS: Final = -1
_NO_HEADERS: Final = -2


@lru_cache(1024)
def _steps(flags: int) -> tuple[int, ...]:
    """Describe the values after these flags: 0 for a short string, the size of a fixed-size value,
    or a negative number for the headers."""
    strings = [0 for flag in _flags_of(flags) if flag > _HEADERS]
    rest = [_SIZES.get(flag, 0) for flag in _flags_of(flags) if flag < _HEADERS]
    return (*strings, _HAS_HEADERS if flags & _HEADERS else _NO_HEADERS, *rest)


_SEEN_OUTSIDE: Final = _REPLY_TO | _EXPIRATION | _USER_ID
"""Properties that need the slow path, because copying them is not enough."""
_BYTES: Final = _DELIVERY_MODE | _PRIORITY
"""The one-byte properties, which follow the headers."""


@lru_cache(64)
def _names(headers: frozenset[bytes]) -> re.Pattern[bytes]:
    """Finds a table that may have one of these headers, or one of RabbitMQ's own."""
    return re.compile(b"|".join([*map(re.escape, sorted(headers)), _SPECIAL.pattern]))


_PLAIN: Final = {_CONTENT_TYPE: bytes([len(CONTENT_TYPE)]) + CONTENT_TYPE.encode()}


_SMALL: Final = 256
"""Results for lists up to this length are cached, since many programs always publish the same
one."""


def outside(encoded: bytes, open_headers: frozenset[bytes] = WORKING_HEADERS) -> bytes:
    """Return the published properties that RabbitMQ may read. Raises `ValueError` for all that
    `delivered` would refuse.

    `open_headers`: names of the headers that stay readable.
    """
    if len(encoded) <= _SMALL:
        return _outside_small(encoded, open_headers)
    return _outside(encoded, open_headers)


def _outside(encoded: bytes, open_headers: frozenset[bytes]) -> bytes:
    start, end = _layout(encoded)
    check_table(encoded[start + 4 : end])
    flags = encoded[0] << 8 | encoded[1]
    if not flags & _SEEN_OUTSIDE and not _names(open_headers).search(encoded, start, end):
        return _ORDINARY[flags & _BYTES] + encoded[end : end + (flags & _BYTES).bit_count()]
    inner = split(encoded)
    values = dict(_PLAIN)
    for flag, value in inner.items():
        if flag & _OUTSIDE:
            values[flag] = value
        elif flag == _REPLY_TO:
            # RabbitMQ replaces this address by that of the connection, and only in this place.
            if value[1:] == _DIRECT_REPLY:
                values[flag] = value
        elif flag == _HEADERS:
            kept = [
                field
                for field in _fields(value[4:])
                if field.name in open_headers or _REPORTED.fullmatch(field.name)
            ]
            if kept:
                values[flag] = _table(kept)
    return join(values)


_outside_small: Final = lru_cache(1024)(_outside)

_ORDINARY: Final = {
    flags: (flags | _CONTENT_TYPE).to_bytes(2, "big") + _PLAIN[_CONTENT_TYPE]
    for flags in (0, _DELIVERY_MODE, _PRIORITY, _BYTES)
}
"""The beginning of most lists that `outside` makes."""


@lru_cache(1024)
def _reports_nothing(outer: bytes) -> bool:
    """Whether RabbitMQ's properties have nothing that a consumer must get."""
    try:
        return not split(outer).keys() & {_HEADERS, _REPLY_TO, _TIMESTAMP, _USER_ID}
    except ValueError:
        return False


def _in_parts(sealed: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Split a list into what precedes its headers, the headers, and what follows. Return None if
    the consumer gets a part of it from RabbitMQ instead. Raises `ValueError`."""
    start, end = _layout(sealed)
    flags = sealed[0] << 8 | sealed[1]
    if flags & _SEEN_OUTSIDE or _SPECIAL.search(sealed, start, end):
        return None
    table = sealed[start + 4 : end]
    check_table(table)
    return (flags | _HEADERS).to_bytes(2, "big") + sealed[2:start], table, sealed[end:]


_small_in_parts: Final = lru_cache(1024)(_in_parts)


def delivered(sealed: bytes, outer: bytes, added: bytes) -> bytes:
    """Return a consumer's properties: the sealed ones, the `added` header fields, and the values
    from `outer` that only RabbitMQ knows.

    Raises `BodyRefused` for a malformed sealed list, which might crash a client library.
    """
    try:
        parts = _small_in_parts(sealed) if len(sealed) <= _SMALL else _in_parts(sealed)
        if parts is not None and _reports_nothing(outer):
            before, table, after = parts
            size = (len(table) + len(added)).to_bytes(4, "big")
            return b"".join((before, size, table, added, after))
        values = split(sealed)
        table = values.get(_HEADERS, b"\0\0\0\0")[4:]
        if table:
            check_table(table)
        if _SPECIAL.search(table):
            table = b"".join(
                _encoded(field)
                for field in _fields(table)
                if field.name != b"BCC"
                and not _OWN.match(field.name)
                and (field.name == _FILTER or not _REPORTED.fullmatch(field.name))
            )
    except ValueError as error:
        raise BodyRefused(f"its sender has sealed properties that are not valid: {error}") from None
    try:
        reports = split(outer)
        reported, stamps = _reported(reports.get(_HEADERS, b"")[4:], table)
    except ValueError as error:
        raise BodyRefused(
            f"RabbitMQ has delivered properties that are not valid: {error}"
        ) from None
    if _TIMESTAMP in reports and _TIMESTAMP not in values:
        values[_TIMESTAMP] = reports[_TIMESTAMP]
        stamps.insert(0, "timestamp")
    if stamps:
        reported += text_field(UNPROVED, ",".join(stamps))
    table = b"".join((table, reported, added))
    values[_HEADERS] = len(table).to_bytes(4, "big") + table
    if values.get(_USER_ID) != reports.get(_USER_ID):
        values.pop(_USER_ID, None)  # RabbitMQ has checked the outer one only
    if _EXPIRATION in values and _EXPIRATION not in reports:
        del values[_EXPIRATION]  # RabbitMQ removes it from dead letters, which would expire again
    if values.get(_REPLY_TO, b"")[1:] == _DIRECT_REPLY:
        address = reports.get(_REPLY_TO, b"")
        if address[1:].startswith(_DIRECT_REPLY + b"."):
            values[_REPLY_TO] = address
    return join(values)


def _reported(outer: bytes, sealed: bytes) -> tuple[bytes, list[str]]:
    """The fields of RabbitMQ's table that a consumer gets, and the names of the stamps among them.
    None of them replaces a field in the `sealed` table. Raises `ValueError`."""
    check_table(outer)
    found = {f.name: f for f in _fields(outer) if f.name in _STAMPS or _REPORTED.fullmatch(f.name)}
    if any(name in sealed for name in found):
        for field in _fields(sealed):
            found.pop(field.name, None)
    stamps = sorted(name.decode() for name in _STAMPS.intersection(found))
    return b"".join(map(_encoded, found.values())), stamps


def copied_to(encoded: bytes, routing_key: bytes) -> bool:
    """Whether the header CC or BCC of a valid list has this routing key."""
    start, end = _layout(encoded)
    for field in _fields(encoded[start + 4 : end]):
        if field.name in (b"CC", b"BCC") and ord(field.type) == _ARRAY:
            at, keys = 0, field.value
            while keys[at : at + 1] == b"S":  # RabbitMQ routes by strings only
                begin = at + 5
                at = begin + int.from_bytes(keys[at + 1 : begin], "big")
                if keys[begin:at] == routing_key:
                    return True
    return False


def headers_end(encoded: bytes) -> int:
    """Where the headers of a valid list end."""
    return _layout(encoded).headers_end


def plain(encoded: bytes) -> bytes:
    """The properties of a message that is not sealed, without the headers reserved for the program
    that opens a message. Raises `BodyRefused`."""
    try:
        # Some client libraries would take bytes behind the last property for further frames.
        start, end = _layout(encoded)
        if not _OWN.search(encoded, start, end):
            return encoded
        values = split(encoded)
        kept = [f for f in _fields(values.get(_HEADERS, b"")[4:]) if not _OWN.match(f.name)]
    except ValueError as error:
        raise BodyRefused(
            f"RabbitMQ has delivered properties that are not valid: {error}"
        ) from None
    if _HEADERS in values:
        values[_HEADERS] = _table(kept)
    return join(values)


def with_reason(encoded: bytes, code: str, queue: str, max_size: int) -> bytes:
    """The properties of a refused message, with the error's code and the queue that it came from.

    They have at most `max_size` bytes: the largest headers are left out until they fit, and counted
    in ``x-ciphermq-dropped-headers``."""
    try:
        values = split(encoded)
        kept = [f for f in _fields(values.get(_HEADERS, b"")[4:]) if f.name not in _REFUSAL]
    except ValueError:
        values, kept = {}, []
    values.pop(_EXPIRATION, None)
    values.pop(_USER_ID, None)  # RabbitMQ accepts only the user who publishes
    if values.get(_REPLY_TO, b"")[1:] == _DIRECT_REPLY:
        del values[_REPLY_TO]  # RabbitMQ accepts it only on a channel that consumes replies
    text = text_field(REASON, code) + text_field(_QUEUE, queue)
    values[_HEADERS] = _sized(text)
    spare = max_size - len(join(values))
    headers = [_encoded(field) for field in kept]
    if sum(map(len, headers)) > spare:
        spare -= len(text_field(_DROPPED, str(len(headers))))
        headers.sort(key=len)
        fitting = sum(size <= spare for size in accumulate(map(len, headers)))
        headers[fitting:] = [text_field(_DROPPED, str(len(headers) - fitting))]
    values[_HEADERS] = _sized(b"".join((*headers, text)))
    return join(values)


_QUEUE: Final = b"x-ciphermq-queue"
_DROPPED: Final = b"x-ciphermq-dropped-headers"
_REFUSAL: Final = frozenset({REASON, _QUEUE, b"CC", b"BCC"})


def text_field(name: bytes, text: str) -> bytes:
    """An encoded header with a text."""
    value = text.encode()
    return b"".join((bytes([len(name)]), name, b"S", len(value).to_bytes(4, "big"), value))


def id_field(key_id: bytes) -> bytes:
    """The beginning of the header with a message's id: its number follows, as 16 hexadecimal
    digits."""
    return text_field(ID, key_id.hex() + 16 * "0")[:-16]


def reported_routing(exchange: str, routing_key: str) -> bytes:
    """The headers with the exchange and routing key that RabbitMQ reports, where these are not the
    sealed ones."""
    return b"".join(
        (
            text_field(b"x-ciphermq-reported-exchange", exchange),
            text_field(b"x-ciphermq-reported-routing-key", routing_key),
        )
    )


def check_table(data: bytes, *, named: bool = True, depth: int = DEPTH_LIMIT) -> None:
    """Raise `ValueError` unless a table is well formed, with all tables and arrays in it. An array
    is a table whose fields are not `named`."""
    if not depth:
        raise ValueError(f"its tables are nested over {DEPTH_LIMIT} deep")
    at, size = 0, len(data)
    while at < size:
        if named:
            at += 1 + data[at]
            if at >= size:
                raise ValueError("a header is longer than the table")
        kind = data[at]
        at += 1
        if (length := FIXED_FIELDS.get(kind)) is None:
            if kind not in LONG_FIELDS:
                raise ValueError(f"{chr(kind)!r} is no field type")
            length = int.from_bytes(data[at : at + 4], "big")
            at += 4
            if kind in (_TABLE, _ARRAY):
                inner = data[at : at + length]
                check_table(inner, named=kind == _TABLE, depth=depth - 1)
        at += length
    if at != size:
        raise ValueError("a header is longer than the table")


def encode(properties: Mapping[str, Any]) -> bytes:
    """Encode properties by their names in AMQP (``content_type``, ``headers``…). Raises
    `UsageError`."""
    return join(to_encoded(properties))


def encode_delivered(properties: Mapping[str, Any]) -> bytes:
    """Encode what RabbitMQ has delivered. An unknown name raises `UsageError`. An invalid value is
    the message's fault, and raises `BodyRefused`."""
    for name in properties:
        flag_of(name)
    try:
        return encode(properties)
    except UsageError as error:
        raise BodyRefused(
            f"RabbitMQ has delivered properties that are not valid: {error}"
        ) from None


def decode(encoded: bytes) -> dict[str, Any]:
    """The properties that are set in a valid list, by name."""
    return from_encoded(split(encoded))


def _fields(table: bytes) -> list[Field]:
    try:
        return list(fields(table))
    except AmqpFault as error:
        raise ValueError(str(error)) from None


def _encoded(field: Field) -> bytes:
    length = len(field.value).to_bytes(4, "big") if ord(field.type) in LONG_FIELDS else b""
    return b"".join(
        (bytes([len(field.name)]), field.name, field.type.encode("latin-1"), length, field.value)
    )


def _table(kept: list[Field]) -> bytes:
    return _sized(b"".join(map(_encoded, kept)))


def _sized(table: bytes) -> bytes:
    return len(table).to_bytes(4, "big") + table
