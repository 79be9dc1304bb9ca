"""A message's properties as AMQP 0.9.1 encodes them in a content header: flags, then a value for
each flag that is set.

A publisher's properties are encrypted byte for byte, since re-encoding can change them. RabbitMQ
can't read those, so it also gets a second, unencrypted list with just the properties that it needs.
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
"""The content type that RabbitMQ sees on every sealed message. The real one is encrypted."""

ID: Final = b"x-ciphermq-id"
SENDER: Final = b"x-ciphermq-sender"
REASON: Final = b"x-ciphermq-reason"
UNPROVED: Final = b"x-ciphermq-unproved"
"""The header that lists the values that RabbitMQ's "message interceptors" have added to a message.

RabbitMQ can be configured to add values such as a timestamp to each message. The sender's seal
doesn't cover those values, so this header gives their names, separated by commas. It doesn't list
RabbitMQ's other headers, such as ``x-death``, although those are not verified either.
"""
_OWN: Final = re.compile(rb"x-ciphermq-", re.IGNORECASE)
"""The prefix of the headers that CipherMQ adds on delivery, which no publisher may set.

It is matched without regard to case, because some frameworks ignore the case of header names.
"""

WORKING_HEADERS: Final = frozenset(
    {b"CC", b"BCC", b"x-delay", b"x-stream-filter-value", b"x-deduplication-header"}
)
"""Headers that RabbitMQ or its plug-ins act on, and that are therefore also sent unencrypted."""

_REPORTED: Final = re.compile(
    rb"x-(death|first-death-(exchange|queue|reason)|last-death-(exchange|queue|reason)"
    rb"|delivery-count|acquired-count|stream-offset|received-from|shovelled|shovelled-by"
    rb"|shovelled-timestamp|stream-filter-value)"
)
"""The headers that RabbitMQ sets itself, such as ``x-death``.

An application may republish a message that has these headers. They are then sent unencrypted as
well as encrypted, because RabbitMQ needs them to detect cycles. The consumer gets the unencrypted
values, which RabbitMQ may have updated. The exception is ``x-stream-filter-value``, for which the
consumer gets the encrypted value.
"""
_INTERCEPTOR_HEADERS: Final = frozenset({b"timestamp_in_ms", b"x-routed-by"})
"""Headers that RabbitMQ can be configured to add to each message (by "message interceptors")."""
_FILTER: Final = b"x-stream-filter-value"
_MAYBE_RESERVED: Final = re.compile(
    rb"x-(death|first-|last-|deliv|acqui|strea|recei|shove)|(?i:x-ciph)|BCC"
)
"""A quick test of whether an encoded header table may contain a reserved header.

Reserved headers are RabbitMQ's own, CipherMQ's own, and BCC. If a publisher has put a reserved
header among the encrypted properties, that header is normally removed before the consumer gets the
message.
"""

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
"""The sizes in bytes of the fixed-size properties, by their flags."""
_OUTSIDE: Final = _DELIVERY_MODE | _PRIORITY | _EXPIRATION | _USER_ID
_DIRECT_REPLY: Final = b"amq.rabbitmq.reply-to"
_TABLE: Final = ord("F")
_ARRAY: Final = ord("A")

Values = dict[int, bytes]
"""The encoded value of each property that a message has, by the property's flag bit."""


@lru_cache(1024)
def _flags_of(flags: int) -> tuple[int, ...]:
    if flags & 0x0003:
        raise ValueError("it has flags that AMQP 0.9.1 gives no meaning")
    return tuple(flag for flag in _ORDER if flags & flag)


def split(encoded: bytes) -> Values:
    """Split a property list into its encoded values. Raises `ValueError` if it is malformed."""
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
    """Join encoded values into a property list."""
    parts = [value for flag in _ORDER if (value := values.get(flag)) is not None]
    return b"".join((sum(values).to_bytes(2, "big"), *parts))


class _Layout(NamedTuple):
    """The offsets at which a property list's headers begin and end. If there are no headers, both
    give the place where they would be.
    """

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
    """Return one number for each value of a property list with these `flags`, for skipping it.

    The number is 0 for a short string, whose first byte gives its length. For a fixed-size value it
    is the size. A negative number marks the position of the headers, even if there are none.
    """
    strings = [0 for flag in _flags_of(flags) if flag > _HEADERS]
    rest = [_SIZES.get(flag, 0) for flag in _flags_of(flags) if flag < _HEADERS]
    return (*strings, _HAS_HEADERS if flags & _HEADERS else _NO_HEADERS, *rest)


_NEEDS_FULL_SPLIT: Final = _REPLY_TO | _EXPIRATION | _USER_ID
"""The flags of the properties that RabbitMQ may check or change.

Most property lists are handled by fast paths that don't look at single values. A list that has one
of these properties must be split into all its values instead.
"""
_BYTES: Final = _DELIVERY_MODE | _PRIORITY
"""The flags of the one-byte properties, which directly follow the headers in a property list."""


@lru_cache(64)
def _names(headers: frozenset[bytes]) -> re.Pattern[bytes]:
    """Return a pattern that matches an encoded table if it may contain one of these headers, or a
    reserved header.
    """
    return re.compile(b"|".join([*map(re.escape, sorted(headers)), _MAYBE_RESERVED.pattern]))


_PLAIN: Final = {_CONTENT_TYPE: bytes([len(CONTENT_TYPE)]) + CONTENT_TYPE.encode()}


_SMALL: Final = 256
"""Results are cached for property lists up to this length, because many programs always publish the
same properties.
"""


def outside(encoded: bytes, open_headers: frozenset[bytes] = WORKING_HEADERS) -> bytes:
    """Return the part of the published properties that is also sent unencrypted, for RabbitMQ.

    `open_headers` names the headers to include in the result. Raises `ValueError` if the property
    list is one that the function `delivered` would refuse on the consumer's side.
    """
    if len(encoded) <= _SMALL:
        return _outside_small(encoded, open_headers)
    return _outside(encoded, open_headers)


def _outside(encoded: bytes, open_headers: frozenset[bytes]) -> bytes:
    start, end = _layout(encoded)
    check_table(encoded[start + 4 : end])
    flags = encoded[0] << 8 | encoded[1]
    if not flags & _NEEDS_FULL_SPLIT and not _names(open_headers).search(encoded, start, end):
        return _ORDINARY[flags & _BYTES] + encoded[end : end + (flags & _BYTES).bit_count()]
    inner = split(encoded)
    values = dict(_PLAIN)
    for flag, value in inner.items():
        if flag & _OUTSIDE:
            values[flag] = value
        elif flag == _REPLY_TO:
            # Send `reply_to` unencrypted only if it is ``amq.rabbitmq.reply-to``. RabbitMQ must be
            # able to read that value, to replace it by the connection's own reply address.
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
"""The first bytes of the unencrypted property list of an ordinary message, precomputed for speed.

The dict's key says which of the delivery mode and the priority the message has, as flag bits. The
value is the encoded property flags, followed by the content type. `_outside` uses this table.
"""


@lru_cache(1024)
def _reports_nothing(outer: bytes) -> bool:
    """Return whether a delivery's unencrypted properties hold nothing for the consumer.

    If so, the consumer's properties can be built from the sealed ones alone.
    """
    try:
        return not split(outer).keys() & {_HEADERS, _REPLY_TO, _TIMESTAMP, _USER_ID}
    except ValueError:
        return False


def _split_around_headers(sealed: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Split a sealed property list into three parts: before, within and after its header table.

    This is the fast path of `delivered`. Return None if it doesn't apply, because the list has a
    reserved header or a property that RabbitMQ may change. Raises `ValueError` if the list is
    malformed.
    """
    start, end = _layout(sealed)
    flags = sealed[0] << 8 | sealed[1]
    if flags & _NEEDS_FULL_SPLIT or _MAYBE_RESERVED.search(sealed, start, end):
        return None
    table = sealed[start + 4 : end]
    check_table(table)
    return (flags | _HEADERS).to_bytes(2, "big") + sealed[2:start], table, sealed[end:]


_cached_split_around_headers: Final = lru_cache(1024)(_split_around_headers)


def delivered(sealed: bytes, outer: bytes, added: bytes) -> bytes:
    """Return the encoded properties that a consumer gets with an opened message.

    They combine the publisher's `sealed` properties, the encoded headers in `added`, and the values
    that RabbitMQ has set in the unencrypted properties `outer`. Raises `BodyRefused` for a
    malformed list, which might crash a client library.
    """
    try:
        parts = (
            _cached_split_around_headers(sealed)
            if len(sealed) <= _SMALL
            else _split_around_headers(sealed)
        )
        if parts is not None and _reports_nothing(outer):
            before, table, after = parts
            size = (len(table) + len(added)).to_bytes(4, "big")
            return b"".join((before, size, table, added, after))
        values = split(sealed)
        table = values.get(_HEADERS, b"\0\0\0\0")[4:]
        if table:
            check_table(table)
        if _MAYBE_RESERVED.search(table):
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
        # RabbitMQ checks the unencrypted `user_id` against the publisher's login, but can't see the
        # sealed one. So drop the sealed `user_id` if the two differ.
        values.pop(_USER_ID, None)
    if _EXPIRATION in values and _EXPIRATION not in reports:
        # RabbitMQ removes the expiration from a dead letter, so that it doesn't expire again. So
        # remove the sealed copy of the expiration too.
        del values[_EXPIRATION]
    if values.get(_REPLY_TO, b"")[1:] == _DIRECT_REPLY:
        address = reports.get(_REPLY_TO, b"")
        if address[1:].startswith(_DIRECT_REPLY + b"."):
            values[_REPLY_TO] = address
    return join(values)


def _reported(outer: bytes, sealed: bytes) -> tuple[bytes, list[str]]:
    """Return the headers that RabbitMQ has added to a message, to pass them on to the consumer.

    `outer` is the message's unencrypted header table, and `sealed` is the table that the publisher
    encrypted. A header is left out if `sealed` has one of the same name. The result is a pair: the
    encoded headers, and the names of those headers that are in `_INTERCEPTOR_HEADERS`. Raises
    `ValueError` if a table is malformed.
    """
    check_table(outer)
    found = {
        f.name: f
        for f in _fields(outer)
        if f.name in _INTERCEPTOR_HEADERS or _REPORTED.fullmatch(f.name)
    }
    if any(name in sealed for name in found):
        for field in _fields(sealed):
            found.pop(field.name, None)
    stamps = sorted(name.decode() for name in _INTERCEPTOR_HEADERS.intersection(found))
    return b"".join(map(_encoded, found.values())), stamps


def copied_to(encoded: bytes, routing_key: bytes) -> bool:
    """Return whether the CC or BCC header of a valid property list has this routing key."""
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
    """Return the offset at which the headers of a valid property list end."""
    return _layout(encoded).headers_end


def plain(encoded: bytes) -> bytes:
    """Return the properties to deliver for an unsealed message, with any
    ``x-ciphermq-`` headers removed. Raises `BodyRefused` if the list is malformed.
    """
    try:
        # Always call `_layout`, because it refuses a list with extra bytes after the last property.
        # Some client libraries would read such bytes as further frames.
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
    """Return the properties for republishing a refused message, with headers for the error's code
    and the original queue.

    The result has at most `max_size` bytes. The largest headers are dropped until it fits, and
    ``x-ciphermq-dropped-headers`` says how many.
    """
    try:
        values = split(encoded)
        kept = [f for f in _fields(values.get(_HEADERS, b"")[4:]) if f.name not in _REFUSAL]
    except ValueError:
        values, kept = {}, []
    values.pop(_EXPIRATION, None)
    values.pop(_USER_ID, None)  # RabbitMQ accepts only the id of the user who publishes
    if values.get(_REPLY_TO, b"")[1:] == _DIRECT_REPLY:
        # Remove the direct reply address, which RabbitMQ accepts only on a channel that consumes
        # replies.
        del values[_REPLY_TO]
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
    """Encode a header with a text value."""
    value = text.encode()
    return b"".join((bytes([len(name)]), name, b"S", len(value).to_bytes(4, "big"), value))


def id_field(key_id: bytes) -> bytes:
    """Encode the start of the header with a message's id. The caller appends the message's number,
    as 16 hexadecimal digits.
    """
    return text_field(ID, key_id.hex() + 16 * "0")[:-16]


def reported_routing(exchange: str, routing_key: str) -> bytes:
    """Encode two headers with the exchange and the routing key that RabbitMQ has reported.

    A delivery gets these headers if the reported route differs from the route that the sender
    sealed.
    """
    return b"".join(
        (
            text_field(b"x-ciphermq-reported-exchange", exchange),
            text_field(b"x-ciphermq-reported-routing-key", routing_key),
        )
    )


def check_table(data: bytes, *, named: bool = True, depth: int = DEPTH_LIMIT) -> None:
    """Raise `ValueError` unless a table and everything nested in it is well formed. Pass
    `named=False` for an array, whose values have no names.
    """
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
    """Encode the properties of a message that RabbitMQ has delivered.

    An unknown property name is the caller's fault, and raises `UsageError`. An invalid value is the
    message's fault, and raises `BodyRefused`.
    """
    for name in properties:
        flag_of(name)
    try:
        return encode(properties)
    except UsageError as error:
        raise BodyRefused(
            f"RabbitMQ has delivered properties that are not valid: {error}"
        ) from None


def decode(encoded: bytes) -> dict[str, Any]:
    """Decode a valid property list, and return the properties that are set, by name."""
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
