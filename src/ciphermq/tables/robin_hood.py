"""Robin Hood probing: records in hash order, each as near to its home slot as possible.

A record's *tag* is four bytes of its key's hash. Its *home slot* is the tag divided by a fixed
*width*, so a higher tag never has an earlier home slot. Without collisions, each record would be in
its home slot. When they collide, records are shifted to the right, in the order of their tags::

    home        3   3   4   5       8
              ┌───┬───┬───┬───┬───┬───┐
    record    │ a │ b │ c │ d │   │ e │
              └───┴───┴───┴───┴───┴───┘
    slot        3   4   5   6   7   8

Plain linear probing would put a new record at the end of such a run, maybe far from its home slot,
and a search for it would be long. Here the new record takes the slot of the first record with a
higher tag, and the rest of the run moves by one. So all probe lengths are about equal, and a search
stops at the first higher tag or empty slot.

A removed record must not leave a hole in which searches stop too early. So the records behind it
move back by one, until one is in its home slot (*backward-shift deletion*). No slot is ever marked
as deleted, and the table does not get slower with time.

The records don't wrap around at the end, because they would then be out of order. Instead, extra
slots after the last home slot take the records that are shifted past it.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import compress, count
from operator import ge
from typing import Final

from ciphermq.errors import TableFull
from ciphermq.tables.layout import Layout, tag_of
from ciphermq.tables.limits import TABLE_REACH
from ciphermq.tables.mapped import MappedFile

_TAIL: Final = 4096
"""The most extra slots at the end of a table, for records that collisions push past the last slot.

In a table that is 95 % full, collisions push a record a few hundred slots at most, in practice.
"""
_WINDOW: Final = 32
"""How many consecutive slots one step of a search reads.

In a table that is 95 % full, a record is about ten slots from the slot that its hash selects.
"""
_ABOVE_ALL_TAGS: Final = 1 << 64
"""A number above every 32-bit hash value, which `remove` substitutes for an empty slot's hash.

That makes the search for records to shift back stop at the empty slot.
"""


class RobinHood(Layout):
    """The layout that keeps records in the order of their keys' hashes."""

    def __init__(self, file: MappedFile) -> None:
        super().__init__(file)
        self._width = -(-(1 << 32) // self._slots)

    @staticmethod
    def sizes(slots: int) -> tuple[int, int]:
        # Add `_WINDOW` slots at the end that always stay empty. A search stops at an empty slot, so
        # it can't run past the end.
        return slots, min(slots, _TAIL) + _WINDOW

    def find(self, digest: bytes, key: bytes) -> int:
        tag, needle = tag_of(digest)
        home = tag // self._width
        for slot in range(home, self._end - _WINDOW + 1, _WINDOW):
            found = self._search(slot, _WINDOW, needle, key)
            if found >= 0:
                return found
            last = self._tags[slot + _WINDOW - 1]
            if last > tag or not last:
                break
        return -1

    def insert(self, digest: bytes, record: bytes) -> None:
        tag, _ = tag_of(digest)
        home = tag // self._width
        free = self._free(home, min(home + TABLE_REACH, self._end - _WINDOW))
        if free < 0:
            raise TableFull("the table has no slot for this key: make a larger one")
        slot = bisect_right(self._tags, tag, home, free)
        if slot < free:
            self._shift(slot, free, 1)
        self._put(slot, tag, record)

    def remove(self, slot: int) -> None:
        end = slot + 1
        while True:
            # The following records move back by one slot, up to the first that is already in the
            # slot that its hash selects (its home slot). Find that record. No record lies before
            # its home slot, so a record is at home if its tag (four bytes of its hash) is at least
            # `slot number * width`.
            some = self._tags[end : end + _WINDOW].tolist()
            least = range(end * self._width, (end + _WINDOW) * self._width, self._width)
            if 0 in some:
                some = some[: some.index(0) + 1]
                some[-1] = _ABOVE_ALL_TAGS
            stop = next(compress(count(), map(ge, some, least, strict=False)), _WINDOW)
            end += stop
            if stop < _WINDOW:
                break
        if end > slot + 1:
            self._shift(slot + 1, end, -1)
        self._tags[end - 1] = 0
