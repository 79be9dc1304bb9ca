"""Represents a set of messages of one batch as an integer, in which bit *i* is message *i*.

On the wire and on disk a bitmap is little-endian bytes without trailing zero bytes. The empty
string means "every message", so that the common case takes no space.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

Bitmap = int
Levels = dict[int, Bitmap]
"""Messages grouped by a count, such as their delivery count: a bitmap for each value of the count.

Messages whose count is zero are left out.
"""


def full(count: int) -> Bitmap:
    """Return the bitmap of all `count` messages of a batch."""
    return (1 << count) - 1


def of(indices: Iterable[int]) -> Bitmap:
    """Return the bitmap with exactly these indices."""
    bits = 0
    for index in indices:
        bits |= 1 << index
    return bits


def span(first: int, last: int) -> Bitmap:
    """Return the bitmap of the indices from `first` to `last` inclusive."""
    return (1 << (last + 1)) - (1 << first)


def indices(bits: Bitmap) -> Iterator[int]:
    """Yield the indices in `bits`, lowest first."""
    while bits:
        low = bits & -bits
        yield low.bit_length() - 1
        bits ^= low


def lowest(bits: Bitmap, most: int) -> Bitmap:
    """Return a bitmap with only the `most` lowest indices of `bits`, or all if there are fewer."""
    if bits.bit_count() <= most:
        return bits
    # The indices are usually consecutive, so try a single mask before looking at each index.
    together = bits & ((1 << most) - 1) * (bits & -bits)
    return together if together.bit_count() == most else of(islice(indices(bits), most))


def raise_levels(levels: Levels, bits: Bitmap) -> None:
    """Add one to the count of each message in `bits`. This changes `levels` in place."""
    for level in sorted(levels, reverse=True):
        if moved := levels[level] & bits:
            bits &= ~moved
            levels[level + 1] = levels.get(level + 1, 0) | moved
            levels[level] &= ~moved
            if not levels[level]:
                del levels[level]
    if bits:
        levels[1] = levels.get(1, 0) | bits


def by_level(levels: Levels, bits: Bitmap) -> Levels:
    """Group the messages in `bits` by their count in `levels`, including a group for count 0."""
    parted: Levels = {}
    for level, those in levels.items():
        if here := those & bits:
            parted[level] = here
            bits &= ~here
    if bits:
        parted[0] = bits
    return parted


def encode(bits: Bitmap, count: int) -> bytes:
    """Encode `bits` for a batch of `count` messages. A bitmap of all messages becomes `b""`."""
    if bits == full(count):
        return b""
    return bits.to_bytes((bits.bit_length() + 7) // 8 or 1, "little")


def decode(data: bytes | memoryview, count: int) -> Bitmap:
    """Decode what `encode` wrote; bits beyond the batch's messages are dropped."""
    if not data:
        return full(count)
    return int.from_bytes(data, "little") & full(count)
