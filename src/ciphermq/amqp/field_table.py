"""Splits an AMQP field table into its fields, without decoding their values.

The proxy loads this module even if it encrypts no messages, so the module must not import
CipherMQ's client.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from ciphermq.errors import AmqpFault

SYNTAX_ERROR: Final = 502

FIXED_FIELDS: Final = {
    **dict.fromkeys(map(ord, "tbB"), 1),
    **dict.fromkeys(map(ord, "sUu"), 2),
    **dict.fromkeys(map(ord, "Iif"), 4),
    **dict.fromkeys(map(ord, "lLdT"), 8),
    ord("D"): 5,
    ord("V"): 0,
}
"""Sizes of the fixed-size field types (RabbitMQ's letters,
https://www.rabbitmq.com/amqp-0-9-1-errata)."""
LONG_FIELDS: Final = frozenset(map(ord, "SxFA"))


class Field(msgspec.Struct, frozen=True):
    """A field of a table. `value` holds its bytes without the type and length prefix."""

    name: bytes
    type: str
    value: bytes


def fields(table: bytes) -> Iterator[Field]:
    """Yield a table's fields in order, without parsing nested tables. Raises `AmqpFault` (502)."""
    at, size = 0, len(table)
    while at < size:
        name, at = read_short(table, at)
        if at >= size:
            raise _truncated()
        kind, at = table[at], at + 1
        if kind in LONG_FIELDS:
            value, at = read_long(table, at)
        elif (length := FIXED_FIELDS.get(kind)) is not None:
            value, at = table[at : at + length], at + length
        else:
            raise AmqpFault(SYNTAX_ERROR, f"SYNTAX_ERROR - {chr(kind)!r} is no field type")
        if at > size:
            raise _truncated()
        yield Field(name, chr(kind), value)


def read_short(data: bytes, at: int) -> tuple[bytes, int]:
    """Return the short string at `at`, and the offset after it. Raises `AmqpFault` (502)."""
    if at >= len(data):
        raise _truncated()
    end = at + 1 + data[at]
    if end > len(data):
        raise _truncated()
    return data[at + 1 : end], end


def read_long(data: bytes, at: int) -> tuple[bytes, int]:
    """Return the long string at `at`, and the offset after it. Raises `AmqpFault` (502)."""
    end = at + 4 + int.from_bytes(data[at : at + 4], "big")
    if at + 4 > len(data) or end > len(data):
        raise _truncated()
    return data[at + 4 : end], end


def _truncated() -> AmqpFault:
    return AmqpFault(SYNTAX_ERROR, "SYNTAX_ERROR - a field is longer than its frame or table")
