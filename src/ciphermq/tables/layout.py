"""The base of the three layouts: it reads, writes and searches a table's slots.

Each slot has a record and a *tag*, which is four bytes of the hash of the record's key.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator
from itertools import compress, count
from typing import Final, NoReturn

from ciphermq.errors import TableRefused
from ciphermq.tables.mapped import HEADER, MappedFile, is_whole

ORDER: Final = sys.byteorder
TAG: Final = 4
EMPTY: Final = bytes(TAG)
LEAST: Final = (1).to_bytes(TAG, ORDER)
"""Replaces a tag (four bytes of a key's hash) that is all zeros. Zeros mark an empty slot."""


class Layout(ABC):
    """Decides which slot holds a record. A `digest` is the key's hash: 16 pseudorandom bytes."""

    def __init__(self, file: MappedFile) -> None:
        shape = file.shape
        self._path = file.path
        self._map = file.map
        self._tags = file.tags
        self._slots = shape.slots
        self._end = shape.slots + shape.tail
        self._key_size = shape.key_size
        self._record = shape.record_size
        self._records_at = shape.records_at

    @staticmethod
    @abstractmethod
    def sizes(slots: int) -> tuple[int, int]:
        """Return the numbers of home slots and overflow slots for a capacity of at least `slots`.

        A hash selects one of the home slots. The overflow slots follow the last home slot.
        """

    @abstractmethod
    def find(self, digest: bytes, key: bytes) -> int:
        """Return a key's slot, or -1."""

    @abstractmethod
    def insert(self, digest: bytes, record: bytes) -> None:
        """Insert the record of a key that is not in the table yet.

        Raises `TableFull` if there is no slot for it. The other records then remain in the table.
        """

    def used(self) -> Iterator[int]:
        """Return all slots that contain a record, in order."""
        return compress(count(), self._tags)

    def remove(self, slot: int) -> None:
        """Remove the record in a slot."""
        self._tags[slot] = 0

    def read(self, slot: int) -> bytes:
        """Return the record in a slot; raise `TableRefused` if it is damaged."""
        at = self._records_at + slot * self._record
        record = self._map[at : at + self._record]
        if not is_whole(record):
            raise TableRefused(f"{self._path}: the record in slot {slot} fails its checksum")
        return record

    def write(self, slot: int, record: bytes) -> None:
        """Replace the record in a slot by another of the same key."""
        at = self._records_at + slot * self._record
        self._map[at : at + self._record] = record

    def _put(self, slot: int, tag: int, record: bytes) -> None:
        self._tags[slot] = tag
        self.write(slot, record)

    def _copy(self, source: int, target: int) -> None:
        at = self._records_at + source * self._record
        self._put(target, self._tags[source], self._map[at : at + self._record])

    def _shift(self, first: int, last: int, by: int) -> None:
        """Move the contents of the slots in ``range(first, last)`` by `by` slots."""
        for start, size in ((HEADER, TAG), (self._records_at, self._record)):
            self._map.move(start + (first + by) * size, start + first * size, (last - first) * size)

    def _search(self, first: int, slots: int, needle: bytes, key: bytes) -> int:
        """Search `slots` slots from `first` on for `key`, and return its slot or -1.

        `needle` is the key's tag, which is four bytes of its hash. Tags are compared before keys.
        """
        start = HEADER + first * TAG
        window = self._map[start : start + slots * TAG]
        at = window.find(needle)
        while at >= 0:
            if not at % TAG:
                found = first + at // TAG
                record = self._records_at + found * self._record
                if self._map[record : record + self._key_size] == key:
                    return found
                # The stored bytes of the hash match, but the key doesn't. That is rare, and may
                # mean that the record is damaged. So call `read`, which raises an error if the
                # record fails its checksum.
                self.read(found)
            at = window.find(needle, at + 1)
        return -1

    def _free(self, first: int, last: int) -> int:
        """Return the first empty slot in ``range(first, last)``, or -1."""
        at, end = HEADER + first * TAG, HEADER + last * TAG
        while (at := self._map.find(EMPTY, at, end)) >= 0:
            if not at % TAG:
                return (at - HEADER) // TAG
            at += 1
        return -1


class HalfChanged(Layout):
    """Replaces a table's layout after an exception has interrupted a change.

    It refuses every operation, so that `get`, `put` and `delete` need no check of their own.
    """

    @staticmethod
    def sizes(slots: int) -> tuple[int, int]:
        return slots, 0

    def refuse(self) -> NoReturn:
        """Raise `TableRefused`."""
        raise TableRefused(f"{self._path}: a change was interrupted: create the table again")

    def find(self, digest: bytes, key: bytes) -> int:
        self.refuse()

    def insert(self, digest: bytes, record: bytes) -> None:
        self.refuse()

    def used(self) -> Iterator[int]:
        self.refuse()


def tag_of(digest: bytes) -> tuple[int, bytes]:
    """Return the tag, the first four bytes of a key's hash, as a number and as bytes."""
    needle = digest[:TAG]
    if needle == EMPTY:
        needle = LEAST
    return int.from_bytes(needle, ORDER), needle
