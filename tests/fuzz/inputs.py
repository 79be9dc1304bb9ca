"""Divides an input into parts, and mutates inputs with regard to their structure.

Parts are separated by a token and have no length, so that a part can grow or shrink without
damaging those after it. The fuzzer's own mutations know only bytes: to turn a number in msgpack,
JSON or DER into a list, they would need several lucky steps at once. `mutate` does that in one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from random import Random
from typing import Any

import msgspec

SEPARATOR = b"\xc1<>\xc1"
"""0xC1 occurs neither in UTF-8 nor as a type of msgpack."""

_NUMBERS = [
    0, 1, 2, -1, 127, 255, 256, 1023, 1024, 1025, 65535, 65536, 2**31 - 1, 2**31, 2**32 - 1, 2**32,
    2**48, 2**53, 2**63 - 1, 2**63, 2**64 - 1, -(2**63),
]  # fmt: skip
_VALUES: list[Any] = [
    None,
    True,
    False,
    0.5,
    1e308,
    "",
    "x",
    "\0",
    "é\n",
    "../x",
    "x" * 300,
    [],
    {},
]
_SEQUENCE = 0x30
_TAGS = [
    1,
    2,
    3,
    4,
    5,
    6,
    12,
    19,
    22,
    23,
    24,
    28,
    30,
    0x30,
    0x31,
    0x81,
    0x82,
    0x86,
    0x87,
    0xA3,
    0xA4,
]
_ELEMENTS = [
    (2, b"\0"), (2, b"\xff"), (2, b"\x7f" * 30), (12, b""), (0x30, b""),
    (24, b"00000101000000Z"), (24, b"00010101000000Z"), (24, b"99991231235959Z"),
]  # fmt: skip


def join(*parts: bytes) -> bytes:
    return SEPARATOR.join(parts)


def split(data: bytes, count: int | None = None) -> list[bytes]:
    """The parts of `data`; with `count`, exactly so many, of which the last may be empty."""
    if count is None:
        return data.split(SEPARATOR)
    parts = data.split(SEPARATOR, count - 1)
    return parts + [b""] * (count - len(parts))


def pieces(data: bytes, sizes: bytes) -> Iterator[bytes]:
    """`data` in pieces of the `sizes`, which repeat. No size, or 0, is all that is left."""
    at = index = 0
    while at < len(data):
        size = (sizes[index % len(sizes)] if sizes else 0) or len(data)
        yield data[at : at + size]
        at, index = at + size, index + 1


def der(tag: int, content: bytes) -> bytes:
    """One element of DER."""
    size = len(content).to_bytes((len(content).bit_length() + 7) // 8 or 1)
    return bytes([tag] if len(content) < 0x80 else [tag, 0x80 | len(size)]) + size + content


def mutate(data: bytes, random: Random) -> bytes:
    """Change one part of `data`, or the order of its parts."""
    parts = split(data)
    index = random.randrange(len(parts))
    choice = random.random()
    if choice < 0.15 and len(parts) > 1:
        part = parts.pop(index) if choice < 0.1 else parts[index]
        if choice > 0.05:
            parts.insert(random.randrange(len(parts) + 1), part)
    else:
        changed = _mutate_document(parts[index], random) if choice < 0.75 else None
        parts[index] = _mutate_bytes(parts[index], random) if changed is None else changed
    return join(*parts)


def _mutate_bytes(data: bytes, random: Random) -> bytes:
    at, size = random.randint(0, len(data)), random.choice((1, 1, 2, 4, 8))
    match random.randrange(6):
        case 0:
            return data[:at]
        case 1:
            return data[:at] + data[at + size :]
        case 2:
            return data[:at] + data[at : at + size] * random.choice((2, 50, 2000)) + data[at:]
        case 3 if numbers := list(re.finditer(rb"\d+", data)):
            found = random.choice(numbers)
            return data[: found.start()] + b"%d" % random.choice(_NUMBERS) + data[found.end() :]
        case 4:
            number = random.choice(_NUMBERS) % 256**size
            new = number.to_bytes(size, random.choice(("big", "little")))
        case _:
            new = random.randbytes(size)
    return data[:at] + new + data[at + size :]


def _mutate_document(data: bytes, random: Random) -> bytes | None:
    """Change a value in msgpack, JSON or DER, which may follow a few bytes. None: there is none."""
    for start in range(min(len(data), 6)):
        try:
            if data[start] == _SEQUENCE and len(_elements(data[start:])) == 1:
                return data[:start] + _mutate_der(data[start:], random)
            if data[start] in b"{[":
                value = _mutate_value(json.loads(data[start:]), random)
                return data[:start] + json.dumps(value, default=repr).encode()
            value = _mutate_value(msgspec.msgpack.decode(data[start:]), random)
            return data[:start] + msgspec.msgpack.encode(value)
        except ValueError, TypeError, OverflowError, RecursionError, MemoryError:
            continue
    return None


def _elements(data: bytes) -> list[tuple[int, bytes]]:
    """The tags and contents of the DER elements that fill `data`; none if it is anything else."""
    found = []
    while len(data) > 1:
        start = 2 + (data[1] & 0x7F if data[1] & 0x80 else 0)
        end = start + (int.from_bytes(data[2:start]) if data[1] & 0x80 else data[1])
        if end > len(data):
            break
        found.append((data[0], data[start:end]))
        data = data[end:]
    return [] if data else found


def _mutate_der(data: bytes, random: Random) -> bytes:
    elements = _elements(data)
    if not elements:
        return _mutate_bytes(data, random)
    index, choice = random.randrange(len(elements)), random.random()
    tag, content = elements[index]
    if choice < 0.1:
        elements[index : index + 1] = [(tag, content)] * random.choice((0, 2))
    elif choice < 0.2:
        elements[index] = random.choice(_TAGS), content
    elif choice < 0.25:
        elements[index] = random.choice(_ELEMENTS)
    else:
        elements[index] = tag, _mutate_der(content, random)
    return b"".join(der(*each) for each in elements)


def _mutate_value(value: Any, random: Random) -> Any:
    if random.random() < 0.1:
        return random.choice([*_VALUES, *_NUMBERS[:4], b"", b"\xff" * 16, [value], {"x": value}])
    if isinstance(value, dict | list) and value:
        key = random.choice(list(value) if isinstance(value, dict) else range(len(value)))
        choice = random.random()
        if choice < 0.1:
            del value[key]
        elif choice < 0.2 and isinstance(value, list):
            value.append(value[key])
        else:
            value[key] = _mutate_value(value[key], random)
        return value
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return random.choice(
            (value + 1, value - 1, random.randrange(16), *random.sample(_NUMBERS, 3))
        )
    if isinstance(value, bytes):
        return _mutate_document(value, random) or _mutate_bytes(value, random)
    if isinstance(value, str) and random.random() < 0.6:
        return _mutate_bytes(value.encode(errors="replace"), random).decode(errors="replace")
    return random.choice([*_VALUES, *_NUMBERS])
