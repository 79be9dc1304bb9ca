"""Field tables with explicit types, for copying a binding's arguments exactly.

RabbitMQ's management API reports arguments as JSON, without their AMQP types. So `5` may be a
number of any of nine types. And the text `"undefined"` may be AMQP's void value, which makes a
binding of a headers exchange test only whether a header is present. A binding made from such a
report may never match. This module lists the types that a reported value could have, and `bindings`
finds the right one.

A typed value is a pair of RabbitMQ's name of the type and the value. A table is a list of names and
typed values.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import struct
from collections.abc import Iterator
from typing import Any, Final

Typed = tuple[str, Any]
Table = list[tuple[str, Typed]]

_MOST: Final = 200
_NOT_TEXT: Final = "Not UTF-8, base64 is: "

# For each of RabbitMQ's integer types: the letter that marks it in an AMQP field table, and the
# `struct` format of its value.
_NUMBERS: Final = {
    "signedint": ("I", ">i"),
    "long": ("l", ">q"),
    "timestamp": ("T", ">Q"),
    "byte": ("b", ">b"),
    "unsignedbyte": ("B", ">B"),
    "short": ("s", ">h"),
    "unsignedshort": ("u", ">H"),
    "unsignedint": ("i", ">I"),
}
_FRACTIONS: Final = {"double": ("d", ">d"), "float": ("f", ">f")}


def is_plain(arguments: dict[str, Any]) -> bool:
    """Return whether the management API can copy a binding with these arguments exactly."""
    return all(
        isinstance(value, bool)
        or (isinstance(value, str) and value != "undefined" and not value.startswith(_NOT_TEXT))
        for value in arguments.values()
    )


def possible(arguments: dict[str, Any]) -> Iterator[Table]:
    """Yield the field tables that the management API would report as the JSON `arguments`.

    The likeliest tables come first. These are the tables in which all numbers have the same type,
    because most applications use only one. At most `_MOST` tables are yielded.
    """
    names = sorted(arguments, key=str.encode)
    choices = [list(_possible(arguments[name])) for name in names]
    longest = max(map(len, choices), default=0)
    alike = (tuple(each[min(at, len(each) - 1)] for each in choices) for at in range(longest))
    for values in itertools.islice(itertools.chain(alike, itertools.product(*choices)), _MOST):
        yield list(zip(names, values, strict=True))


def _possible(value: Any) -> Iterator[Typed]:
    """Yield each AMQP type and value that the API reports as `value`, the likeliest first."""
    if isinstance(value, bool):
        return iter([("bool", value)])
    if isinstance(value, str):
        return _texts(value)
    if isinstance(value, int):
        return _integers(value)
    if isinstance(value, float):
        return _fractions(value)
    if isinstance(value, list):
        choices = itertools.product(*(list(_possible(each)) for each in value))
        return (("array", list(values)) for values in choices)
    choices = itertools.product(*(list(_possible(each)) for each in value.values()))
    return (("table", list(zip(value, values, strict=True))) for values in choices)


def _texts(value: str) -> Iterator[Typed]:
    if value == "undefined":
        yield "void", None
    data = value.encode()
    if value.startswith(_NOT_TEXT):
        with contextlib.suppress(ValueError):
            data = base64.b64decode(value.removeprefix(_NOT_TEXT), validate=True)
    yield "longstr", data
    yield "binary", data


def _integers(value: int) -> Iterator[Typed]:
    for kind, (_, form) in _NUMBERS.items():
        with contextlib.suppress(struct.error):
            struct.pack(form, value)
            yield kind, value


def _fractions(value: float) -> Iterator[Typed]:
    for kind in _FRACTIONS:
        yield kind, value
    # The value may also be an AMQP decimal. RabbitMQ reports a decimal as "PLACES.DIGITS", so 2.314
    # can mean 314 with two decimal places. As a JSON number, the value has lost any trailing zeros,
    # so also try it with zeros appended.
    places, _, digits = repr(value).partition(".")
    if places.isdigit() and digits.isdigit():
        for zeros in range(10 - len(digits)):
            yield "decimal", (int(places), int(digits) * 10**zeros)


def encode(table: Table) -> bytes:
    """Encode a typed table as an AMQP field table, including its length prefix."""
    data = b"".join(_short(name) + _field(*value) for name, value in table)
    return len(data).to_bytes(4, "big") + data


def _short(text: str) -> bytes:
    data = text.encode()
    return bytes((len(data),)) + data


def _field(kind: str, value: Any) -> bytes:
    if number := _NUMBERS.get(kind) or _FRACTIONS.get(kind):
        return number[0].encode() + struct.pack(number[1], value)
    if kind in {"longstr", "binary"}:
        data = bytes(value)
        return (b"S" if kind == "longstr" else b"x") + len(data).to_bytes(4, "big") + data
    if kind == "bool":
        return b"t" + bytes((value,))
    if kind == "decimal":
        return b"D" + struct.pack(">BI", *value)
    if kind == "table":
        return b"F" + encode(value)
    if kind == "array":
        data = b"".join(_field(*each) for each in value)
        return b"A" + len(data).to_bytes(4, "big") + data
    return b"V"
