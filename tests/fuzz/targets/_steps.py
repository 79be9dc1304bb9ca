"""Inputs that are a series of steps, and the AMQP bytes that steps describe.

::

    the parts of an input = options, step, step, …        step = u8 operation | argument

The lengths within frames and tables are computed here, unless a step asks for raw bytes. Otherwise
nearly every mutation would be refused at its first length.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
from collections.abc import Iterator
from itertools import cycle

from fuzz import inputs

OPTIONS = 4
MAX_STEPS = 64
MAX_READS = 48
"""The last read has the rest of a stream."""
MAX_STREAM = 300_000
_MAX_REPEATED = 30_000


def script(*steps: tuple[int, bytes], options: bytes = b"") -> bytes:
    """The input with these operations and arguments."""
    encoded = (bytes([operation]) + argument for operation, argument in steps)
    return inputs.join(options.ljust(OPTIONS, b"\0"), *encoded)


def read_script(data: bytes) -> tuple[bytes, list[tuple[int, bytes]]]:
    """The options and the steps of any input."""
    options, *steps = inputs.split(data)[: 1 + MAX_STEPS]
    return options[:OPTIONS].ljust(OPTIONS, b"\0"), [(step[0], step[1:]) for step in steps if step]


def heads(argument: bytes, count: int) -> tuple:
    """The first `count` bytes of an argument as numbers, then the rest of it."""
    return (*argument[:count].ljust(count, b"\0"), argument[count:])


def parts(argument: bytes, count: int) -> list[bytes]:
    """An argument's `count` parts, which "|" separates. Missing ones are empty."""
    found = argument.split(b"|", count - 1)
    return found + [b""] * (count - len(found))


def reads(stream: bytes, sizes: bytes) -> Iterator[bytes]:
    """Split a stream. Each of `sizes` stands for 1 to 127 bytes, for up to 16 KiB, or, if it is 0,
    for all the rest."""
    at = 0
    for number, size in enumerate(cycle(sizes), 1):
        if at >= len(stream):
            return
        length = size if size < 128 else (size - 127) ** 2
        end = at + length if size and number < MAX_READS else len(stream)
        yield stream[at:end]
        at = end


@functools.cache
def loop() -> asyncio.AbstractEventLoop:
    """One event loop for all inputs."""
    made = asyncio.new_event_loop()
    atexit.register(made.close)
    return made


# --- AMQP -----------------------------------------------------------------------------------------

RAW, FRAME, REPEAT, LARGE, CHANGE, START_OK, MESSAGES, CONTENT = range(8)
"""The operations of `amqp_stream`."""

_KINDS = (1, 2, 3, 8)
_SIZES = dict(zip(b"tbBsUuIifDlLdTV", (1, 1, 1, 2, 2, 2, 4, 4, 4, 5, 8, 8, 8, 8, 0), strict=True))


def short(data: bytes) -> bytes:
    return bytes([len(data[:255])]) + data[:255]


def long(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return bytes([kind]) + channel.to_bytes(2, "big") + long(payload) + b"\xce"


def content(channel: int, properties: bytes, body: bytes, most: int = 4088) -> bytes:
    """A message's header and body frames."""
    header = frame(2, channel, b"\0\x3c\0\0" + len(body).to_bytes(8, "big") + properties)
    pieces = (frame(3, channel, body[at : at + most]) for at in range(0, len(body), most))
    return header + b"".join(pieces)


def table(text: bytes) -> bytes:
    """A field table, without its length, from ``name=Tvalue,…``, where T is the type. The types F
    and A open a table or an array, and an item without "=" closes it."""
    open_ones = [(b"F", b"", bytearray())]

    def add(name: bytes, value: bytes) -> None:
        kind, _, fields = open_ones[-1]
        fields += (short(name) if kind == b"F" else b"") + value

    def close() -> None:
        kind, name, fields = open_ones.pop()
        add(name, kind + long(bytes(fields)))

    for item in text.split(b","):
        name, _, typed = item.partition(b"=")
        kind, value = typed[:1], typed[1:]
        if not kind:
            if len(open_ones) > 1:
                close()
        elif kind in b"FA":
            open_ones.append((kind, name, bytearray()))
        elif (size := _SIZES.get(kind[0])) is None:
            add(name, kind + long(value))
        else:
            add(name, kind + value[:size].rjust(size, b"\0"))
    while len(open_ones) > 1:
        close()
    return bytes(open_ones[0][2])


def property_list(text: bytes) -> bytes:
    """A message's properties from ``Nvalue;…``, where the letters from "a" number the properties.
    A text that begins with "!" is the encoded list itself."""
    if text.startswith(b"!"):
        return text[1:]
    values = {}
    for item in filter(None, text.split(b";")):
        place, value = (item[0] - ord("a")) % 14, item[1:]
        if place == 2:
            values[place] = long(table(value))
        elif size := {3: 1, 4: 1, 9: 8}.get(place):
            values[place] = value[:size].rjust(size, b"\0")
        else:
            values[place] = short(value)
    flags = sum(0x8000 >> place for place in values)
    return flags.to_bytes(2, "big") + b"".join(value for _, value in sorted(values.items()))


def start_ok(argument: bytes) -> bytes:
    """The payload of a StartOk. The first byte of `argument` adds up to 1,275 properties."""
    more, rest = heads(argument, 1)
    properties, mechanism, response, locale = parts(rest, 4)
    fields = table(properties) + b"\1aV" * (5 * more)
    return b"\0\x0a\0\x0b" + long(fields) + short(mechanism) + long(response) + short(locale)


def amqp_stream(steps: list[tuple[int, bytes]]) -> bytes:
    """The bytes that steps describe: mostly frames."""
    stream, starts = bytearray(), [0]
    for operation, argument in steps:
        one, two, rest = heads(argument, 2)
        starts.append(len(stream))
        match operation % 8:
            case 0:
                stream += argument
            case 1:
                stream += frame(_KINDS[one % 4], two, rest)
            case 2:
                last = stream[starts[max(0, len(starts) - 2 - one % 8)] :]
                stream += last * min(4 * two, _MAX_REPEATED // (len(last) + 1))
            case 3:  # the lengths are around multiples of 4 KiB, as the limits are
                stream += frame(_KINDS[one % 4], 1, bytes(max(0, two % 34 * 4096 + one // 4 - 32)))
            case 4:
                if stream:
                    stream[-((one << 8 | two) % len(stream)) - 1] = heads(rest, 1)[0]
            case 5:
                stream += frame(1, 0, start_ok(argument))
            case 6:  # messages of one shape, with bodies of several sizes
                method = frame(1, 1, b"\0\x3c\0\x28" + bytes(5))
                bodies = (bytes(1 + size) for size in rest[:160])
                some = b"".join(method + content(1, b"\0\0", body) for body in bodies)
                stream += some * min(1 + one * two, _MAX_REPEATED // (len(some) + 1))
            case 7:
                properties, body = parts(rest, 2)
                stream += content(one, property_list(properties), body, two or 4088)
        del stream[MAX_STREAM:]
    return bytes(stream)
