"""Robin Hood probing: records in hash order, each as near to its home slot as possible.

A record's *home slot* is its tag divided by a fixed *width*, so it grows with the tag. Without
collisions, each record would be in its home slot. With them, records are shifted to the right, in
the order of their tags::

    home        3   3   4   5       8
              ┌───┬───┬───┬───┬───┬───┐
    record    │ a │ b │ c │ d │   │ e │
              └───┴───┴───┴───┴───┴───┘
    slot        3   4   5   6   7   8

Plain linear probing would put a new record at the end of such a run, maybe far from its home slot,
and a search for it would be long. Here it takes the slot of the first record with a higher tag, and
the rest of the run moves by one. So all probe lengths are about equal, and a search stops at the
first higher tag or empty slot.

A removed record must not leave a hole in which searches stop too early. So the records behind it
move back by one, until one is in its home slot (*backward-shift deletion*). No slot is ever marked
as deleted, and the table does not get slower with time.

The records don't wrap around at the end, or they would be out of order: overflow slots after the
last home slot take those that are shifted there.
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

At 95 % full, a record is never more than a few hundred slots from the slot that its hash selects.
"""
_WINDOW: Final = 32
"""Slots that are searched at once.

At 95 % full, a record is about ten slots from the slot that its hash selects.
"""
_NONE_BEHIND: Final = 1 << 64
"""A value above every tag. It stands in for the empty slot at which a run of records ends."""


class RobinHood(Layout):
    """Records in the order of their hashes."""

    def __init__(self, file: MappedFile) -> None:
        super().__init__(file)
        self._width = -(-(1 << 32) // self._slots)

    @staticmethod
    def sizes(slots: int) -> tuple[int, int]:
        # The last `_WINDOW` slots stay empty, so that every search ends.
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
            # Find the first following record that is in its home slot, because the shift stops
            # there. No record lies before its home slot, so a high enough tag means that the record
            # is at home.
            some = self._tags[end : end + _WINDOW].tolist()
            least = range(end * self._width, (end + _WINDOW) * self._width, self._width)
            if 0 in some:
                some = some[: some.index(0) + 1]
                some[-1] = _NONE_BEHIND
            stop = next(compress(count(), map(ge, some, least)), _WINDOW)
            end += stop
            if stop < _WINDOW:
                break
        if end > slot + 1:
            self._shift(slot + 1, end, -1)
        self._tags[end - 1] = 0
