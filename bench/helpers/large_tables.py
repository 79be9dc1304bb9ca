"""Fills the stores of `bench.topics.tables` with up to 100 million keys in minutes.

One by one, so many keys take an hour or more for each store. But all stores take records faster in
an order of their own: SQLite and LMDB by key, and the tables by hash. A table's hash is AES, so
random hashes in order are made first, and their keys by decryption.

Robin Hood and hopscotch tables have the same slots in use afterwards as if their keys had come one
by one, in any order. A cuckoo table depends on that order, and is left out.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator
from itertools import accumulate, count, repeat
from operator import add, floordiv, sub
from pathlib import Path
from struct import iter_unpack
from typing import Final

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from ciphermq.tables import create_table
from ciphermq.tables.mapped import RECORDS, MappedFile, seal

KEY: Final = 16
CHUNK: Final = 20_000
"""Keys that are made at once."""
_SECRET: Final = bytes(16)
_TAGS: Final = 1 << 32
_HOPSCOTCH_REACH: Final = 256


def make_table(path: Path, layout: str, *, slots: int, keys: int, value: bytes) -> list[bytes]:
    """Make a table of random keys, and return a sample of them."""
    create_table(
        path, layout, slots=slots, key_size=KEY, value_size=len(value), secret=_SECRET
    ).close()
    # Only a checkpoint makes a file that `open_table` takes.
    file = MappedFile.open(path, write=True)
    shape, record_size = file.shape, file.shape.record_size
    width = -(-_TAGS // slots)
    known: list[bytes] = []
    next_slot = 0
    for tags, hashed in _in_order_of_hashes(keys):
        if layout == "robin-hood":
            places = list(map(floordiv, tags, repeat(width)))
        else:
            places = [tag * slots >> 32 for tag in tags]
        # Each record is in its place, or behind the one before.
        behind = accumulate(map(sub, places, count()), max, initial=next_slot)
        next(behind)
        taken = list(map(add, behind, count()))
        first, end = taken[0], taken[-1] + 1
        if layout == "hopscotch":
            assert max(map(sub, taken, places, strict=False)) < _HOPSCOTCH_REACH
        cells = [bytes(record_size)] * (end - first)
        used = array("I", bytes(4 * (end - first)))
        for slot, tag, key in zip(taken, tags, hashed, strict=True):
            cells[slot - first] = seal(key + value)
            used[slot - first] = tag
        file.tags[first:end] = memoryview(used)
        at = shape.records_at + first * record_size
        file.map[at : at + len(cells) * record_size] = b"".join(cells)
        known.append(hashed[0])
        next_slot = end
    file.counters[RECORDS] = keys
    assert next_slot <= shape.slots + shape.tail
    file.checkpoint(b"")
    file.close()
    return known


def _in_order_of_hashes(keys: int) -> Iterator[tuple[list[int], list[bytes]]]:
    """Make random keys in the order of their hashes, some at a time, each with its tag."""
    decrypt = Cipher(algorithms.AES(_SECRET), modes.ECB()).decryptor().update
    for first in range(0, keys, CHUNK):
        last = min(first + CHUNK, keys)
        least, most = first * _TAGS // keys, last * _TAGS // keys
        numbers = array("I", os.urandom(4 * (last - first)))
        tags = sorted([max(1, least + (number * (most - least) >> 32)) for number in numbers])
        digests = bytearray(os.urandom(KEY * len(tags)))
        memoryview(digests).cast("I")[::4] = memoryview(array("I", tags))
        yield tags, [key for (key,) in iter_unpack(f"{KEY}s", decrypt(digests))]


def in_order(keys: int) -> Iterator[list[bytes]]:
    """Make random keys in order, some at a time."""
    for first in range(0, keys, CHUNK):
        size = min(CHUNK, keys - first)
        start = (first * _TAGS // keys).to_bytes(4, "big")
        rest = os.urandom((KEY - 4) * size)
        yield sorted([start + end for (end,) in iter_unpack(f"{KEY - 4}s", rest)])
