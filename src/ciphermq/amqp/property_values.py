"""A message's properties as Python values, by their names in AMQP, for programs without a proxy.

`to_encoded` accepts the values that pika, aio-pika and py-amqp use. `from_encoded` can decode every
valid property list, whichever language has sealed it. pamqp can do neither for whole tables: it
shortens long names, and fails on names that are not UTF-8. So this module uses pamqp only for
single values.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from pamqp import decode as decode_value
from pamqp import encode as encode_value

from ciphermq.amqp.field_table import FIXED_FIELDS
from ciphermq.errors import UsageError

DEPTH_LIMIT: Final = 32
"""The maximum nesting of tables and arrays in headers.

Client libraries decode them by recursion, which deeper nesting could overflow.
"""

_NAMES: Final = (
    "content_type", "content_encoding", "headers", "delivery_mode", "priority", "correlation_id",
    "reply_to", "expiration", "message_id", "timestamp", "type", "user_id", "app_id", "cluster_id",
)  # fmt: skip
_FLAGS: Final = {name: 0x8000 >> place for place, name in enumerate(_NAMES)}
_ALIASES: Final = {"message_type": "type"}
"""pamqp's names, where they differ from AMQP's."""
_OCTETS: Final = ("delivery_mode", "priority")
_BINARY: Final = (bytes, bytearray, memoryview)
_UNENCODABLE: Final = (TypeError, ValueError, OverflowError, struct.error)


def to_encoded(properties: Mapping[str, Any]) -> dict[int, bytes]:
    """Encode each property that is not None or "", and return the values by their flag bits.

    AMQP identifies each property by one bit in a message's property flags. Raises `UsageError`.
    """
    values = {}
    for name, value in properties.items():
        flag = flag_of(name)
        if value is not None and value != "":
            values[flag] = _property(name, value)
    return values


def from_encoded(values: Mapping[int, bytes]) -> dict[str, Any]:
    """Decode valid values, and return them by property name. Text that is not UTF-8 stays bytes,
    and a timestamp too large for `datetime` stays a number."""
    found: dict[str, Any] = {}
    for name, flag in _FLAGS.items():
        if (value := values.get(flag)) is None:
            continue
        if name == "headers":
            found[name] = _table_of(value[4:])
        elif name == "timestamp":
            found[name] = _value_of(b"T", value)
        elif name in _OCTETS:
            found[name] = value[0]
        elif value[1:]:
            found[name] = _text_of(value[1:])
    return found


# --- encoding -------------------------------------------------------------------------------------


def flag_of(name: str) -> int:
    """Return a property's flag. Raises `UsageError` if AMQP has no property of that name."""
    try:
        return _FLAGS[_ALIASES.get(name, name)]
    except KeyError:
        raise UsageError(f"AMQP has no property {name!r}: it has {', '.join(_NAMES)}") from None


def _property(name: str, value: Any) -> bytes:
    try:
        if name == "headers":
            return _table(value, DEPTH_LIMIT)
        if name == "timestamp":
            is_number = isinstance(value, int)
            return struct.pack(">Q", value) if is_number else encode_value.timestamp(value)
        if name in _OCTETS:
            # Pika's delivery modes are an Enum.
            return struct.pack("B", getattr(value, "value", value))
        return _short(value)
    except _UNENCODABLE as error:
        raise UsageError(f"the property {name!r} can't be sent by AMQP: {error}") from error


def _short(text: object) -> bytes:
    data = text.encode() if isinstance(text, str) else text
    if not isinstance(data, _BINARY):
        raise TypeError(f"it needs text, not {type(text).__name__}")
    if len(data) > 255:
        raise ValueError(f"a name or text has {len(data)} bytes, and at most 255 fit")
    return bytes([len(data)]) + data


def _long(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def _table(table: object, depth: int) -> bytes:
    if not isinstance(table, Mapping):
        raise TypeError(f"it needs a dict, not {type(table).__name__}")
    named = sorted(((_short(name), name) for name in table), key=lambda each: each[0][1:])
    return _long(b"".join(short + _field(table[name], depth) for short, name in named))


def _field(value: Any, depth: int) -> bytes:
    if isinstance(value, _BINARY):
        return b"x" + _long(bytes(value))
    if isinstance(value, Mapping | list | tuple):
        if depth <= 1:
            raise ValueError(f"its tables are nested over {DEPTH_LIMIT} deep")
        if isinstance(value, Mapping):
            return b"F" + _table(value, depth - 1)
        return b"A" + _long(b"".join(_field(item, depth - 1) for item in value))
    if isinstance(value, float):
        with suppress(OverflowError):
            single = struct.pack(">f", value)
            if struct.unpack(">f", single)[0] == value:
                return b"f" + single
        return b"d" + struct.pack(">d", value)
    return encode_value.encode_table_value(value)


# --- decoding -------------------------------------------------------------------------------------


def _text_of(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _table_of(data: bytes) -> dict[str | bytes, Any]:
    found, at = {}, 0
    while at < len(data):
        end = at + 1 + data[at]
        name = _text_of(data[at + 1 : end])
        found[name], at = _field_at(data, end)
    return found


def _array_of(data: bytes) -> list[Any]:
    found, at = [], 0
    while at < len(data):
        value, at = _field_at(data, at)
        found.append(value)
    return found


def _field_at(data: bytes, at: int) -> tuple[Any, int]:
    """Decode the value whose type byte is at `at`. Return the value and the offset after it."""
    kind, begin = data[at : at + 1], at + 1
    if (size := FIXED_FIELDS.get(data[at])) is None:
        begin, size = at + 5, int.from_bytes(data[at + 1 : at + 5], "big")
    return _value_of(kind, data[begin : begin + size]), begin + size


def _value_of(kind: bytes, data: bytes) -> Any:
    match kind:
        case b"F":
            return _table_of(data)
        case b"A":
            return _array_of(data)
        case b"S":
            return _text_of(data)
        case b"x":
            return bytearray(data)
        case b"U":  # the specification's signed short, which RabbitMQ calls "s"
            kind = b"s"
        case b"T":
            try:
                return decode_value.timestamp(data)[1]
            except ValueError, OverflowError, OSError:
                return int.from_bytes(data, "big")
    return decode_value.embedded_value(kind + data)[1]
