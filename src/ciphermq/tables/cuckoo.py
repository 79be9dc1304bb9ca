"""Cuckoo hashing: a record is in one of two buckets of eight slots each.

Both buckets follow from the key's hash. Each slot has a tag, which is four bytes of that hash. A
search reads the eight tags of the first bucket and then those of the second, wherever they are in
the file.

When both buckets are full, a new record evicts an existing one, which moves to the other of its own
two buckets. If that bucket is full too, a third record moves, and so on. The shortest such chain is
found before anything moves. Then the records move, beginning with the last, each into an empty
slot. With buckets of eight, the chains stay short even when the table is 95 % full.

To move a record, its other bucket must be found from its tag alone, without hashing its key. So
each bucket is computed from the other one and the tag: ``other = (tag * odd number - bucket) mod
buckets``.
"""

from __future__ import annotations

from typing import Final

from ciphermq.errors import TableFull
from ciphermq.tables.layout import ORDER, TAG, Layout, tag_of

TABLE_CHAIN: Final = 512  # limit
"""The most buckets that an insert searches for records that can move to make room.

In a table that is 95 % full, an insert usually searches fewer than ten buckets.
"""


_BUCKET: Final = 8
_SPREAD: Final = 0x9E3779B1
"""The multiplier that derives a record's other bucket from its tag (four bytes of its hash).

It is a prime near 2³² / golden ratio, so similar tags lead to distant buckets.
"""


class Cuckoo(Layout):
    """The layout that keeps each record in one of two buckets, both chosen by the key's hash."""

    @staticmethod
    def sizes(slots: int) -> tuple[int, int]:
        return -(-slots // _BUCKET) * _BUCKET, 0

    def find(self, digest: bytes, key: bytes) -> int:
        tag, needle = tag_of(digest)
        buckets = self._slots // _BUCKET
        bucket = int.from_bytes(digest[TAG : 2 * TAG], ORDER) * buckets >> 32
        for first in (bucket, (tag * _SPREAD - bucket) % buckets):
            found = self._search(first * _BUCKET, _BUCKET, needle, key)
            if found >= 0:
                return found
        return -1

    def insert(self, digest: bytes, record: bytes) -> None:
        tag, _ = tag_of(digest)
        buckets = self._slots // _BUCKET
        bucket = int.from_bytes(digest[TAG : 2 * TAG], ORDER) * buckets >> 32
        slot = self._free(bucket * _BUCKET, (bucket + 1) * _BUCKET)
        if slot < 0:
            slot = self._evict([bucket, (tag * _SPREAD - bucket) % buckets])
        self._put(slot, tag, record)

    def _evict(self, full: list[int]) -> int:
        """Return an empty slot in one of the two buckets in `full`, moving other records if
        necessary.
        """
        tags, buckets = self._tags, self._slots // _BUCKET
        came_from: dict[int, int] = dict.fromkeys(full, -1)
        """For each bucket found so far, the slot whose record could move into that bucket."""
        for bucket in full:  # a breadth-first search: the loop appends further buckets to `full`
            first = bucket * _BUCKET
            free = self._free(first, first + _BUCKET)
            if free >= 0:
                while (source := came_from[free // _BUCKET]) >= 0:
                    self._copy(source, free)
                    free = source
                tags[free] = 0
                return free
            if len(full) < TABLE_CHAIN:
                for slot, tag in enumerate(tags[first : first + _BUCKET], first):
                    other = (tag * _SPREAD - bucket) % buckets
                    if other not in came_from:
                        came_from[other] = slot
                        full.append(other)
        raise TableFull("the table has no slot in this key's buckets: make a larger one")
