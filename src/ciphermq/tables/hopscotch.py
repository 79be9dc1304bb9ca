"""Hopscotch hashing: a record is in one of the 256 slots that begin at its home slot.

These slots are the home slot's *neighbourhood*. Neighbourhoods overlap. Each slot has a *tag*,
which is four bytes of the hash of its record's key. A search reads the tags of one neighbourhood,
which take a kilobyte, however full the table is. Implementations in C use neighbourhoods of 32 or
64 slots. That is too few for a table that stays 90 % full while keys come and go, and in Python a
larger neighbourhood costs nothing.

A new record takes the first empty slot from its home slot on. If that slot is outside the
neighbourhood, it is brought closer in hops. In each hop, an earlier record whose own neighbourhood
includes the empty slot moves there, and leaves its own slot empty::

    home slot of the new record
    │◄──── neighbourhood ────►│
    │ · │ · │ · │ b │ · │ · │ · │ · │ a │ · │ · │   │      the empty slot is too far away
    │ · │ · │ · │ b │ · │ · │ · │ · │   │ · │ · │ a │      a hops
    │ · │ · │ · │   │ · │ · │ · │ · │ b │ · │ · │ a │      b hops, and the new record has a slot

A removed record leaves an empty slot, and nothing else moves.
"""

from __future__ import annotations

from itertools import compress, count
from typing import Final

from ciphermq.errors import TableFull
from ciphermq.tables.layout import Layout, tag_of
from ciphermq.tables.limits import TABLE_REACH

_NEIGHBOURHOOD: Final = 256


class Hopscotch(Layout):
    """The layout that keeps each record near its home slot, the slot that its hash selects."""

    @staticmethod
    def sizes(slots: int) -> tuple[int, int]:
        return slots, _NEIGHBOURHOOD

    def find(self, digest: bytes, key: bytes) -> int:
        tag, needle = tag_of(digest)
        return self._search(tag * self._slots >> 32, _NEIGHBOURHOOD, needle, key)

    def insert(self, digest: bytes, record: bytes) -> None:
        tag, _ = tag_of(digest)
        home = tag * self._slots >> 32
        free = self._free(home, min(home + TABLE_REACH, self._end))
        while free >= home + _NEIGHBOURHOOD:
            free = self._hop(free)
        if free < 0:
            raise TableFull("the table has no slot near this key's home slot: make a larger one")
        self._put(free, tag, record)

    def _hop(self, free: int) -> int:
        """Move an earlier record into the empty slot `free`. Return the slot that the record has
        left, or -1 if no record can move there.
        """
        first = free - _NEIGHBOURHOOD + 1
        # A record may move to `free` if the slot that its hash selects is `first` or later. That
        # slot's number grows with the record's tag (four bytes of its hash), and `least` is the
        # lowest tag that qualifies.
        least = -(-(first << 32) // self._slots)
        fits = map(least.__le__, self._tags[first:free])
        slot = next(compress(count(first), fits), -1)
        if slot >= 0:
            self._copy(slot, free)
            self._tags[slot] = 0
        return slot
