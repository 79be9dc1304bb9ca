"""Lets a client cache a batch that is delivered in several parts, so that it is sent only once."""

from __future__ import annotations

from typing import Final

import msgspec

from ciphermq._common import limits
from ciphermq.errors import (
    MalformedFrame,
)
from ciphermq.protocol.cmq2.codec import (
    REPEAT,
    Buffer,
    encode_deliver,
)
from ciphermq.protocol.cmq2.frames import (
    DeliverFrame,
)

_SLOT_SHIFT: Final = 4
"""The position of the cache slot's number in a DELIVER's flags: the upper four bits."""
_SLOTS: Final = 16
_MAX_SLOT_BYTES: Final = 8 * limits.MIB
"""Maximum total size of the dead-letter batches that a server caches for one connection."""


class RepeatedBatches:
    """One connection's cache of batches that are delivered in parts. Both sides have one.

    A sealed batch can't be split, so a delivery of some of its messages needs the whole batch.
    Dead letters with different reasons need separate DELIVER frames. So without this cache, a batch
    of 1,000 dead letters with 1,000 different reasons would cross the connection 1,000 times.

    A DELIVER of part of a batch has a bitmap of the messages that it delivers. The client keeps
    that batch in a numbered slot that the server chooses, and later DELIVERs name the slot instead
    of repeating the batch. A connection that gets only whole batches caches nothing.

    Batches of dead letters use slots 1 to 15, because the parts of several such batches may be
    delivered alternately. The parts of any other batch follow each other, so slot 0 is enough for
    them.
    """

    def __init__(self) -> None:
        self._slots: dict[int, Buffer] = {}
        """The cached batch in each slot. At the server, the dict is ordered from the least to the
        most recently used slot.
        """

    def encode(self, frame: DeliverFrame) -> list[Buffer]:
        """Encode a DELIVER of a part of a batch, leaving the batch out if the client has it."""
        slots, sealed = self._slots, frame.sealed
        slot = next((slot for slot, kept in slots.items() if _is_same(kept, sealed)), None)
        flags = 0 if slot is None else REPEAT
        if slot is None:
            slot = self._free_slot(len(sealed)) if frame.dead else 0
        slots.pop(slot, None)
        slots[slot] = sealed
        return encode_deliver(frame, flags | slot << _SLOT_SHIFT)

    def _free_slot(self, size: int) -> int:
        """Return a free slot for a dead-letter batch of `size` bytes, evicting others if needed."""
        slots = self._slots
        used = [slot for slot in slots if slot]
        while used and (
            len(used) == _SLOTS - 1
            or size + sum(len(slots[slot]) for slot in used) > _MAX_SLOT_BYTES
        ):
            del slots[used.pop(0)]
        return next(slot for slot in range(1, _SLOTS) if slot not in slots)

    def complete(self, frame: DeliverFrame, flags: int) -> DeliverFrame:
        """Return a received DELIVER with its batch, which comes from the cache if it was left out.

        Raises `MalformedFrame` if the frame has the flag `REPEAT`, but names an empty slot or
        contains a batch all the same.
        """
        slot = flags >> _SLOT_SHIFT
        if not flags & REPEAT:
            if frame.bitmap:
                self._slots[slot] = frame.sealed
            return frame
        if frame.sealed or slot not in self._slots:
            raise MalformedFrame("a DELIVER repeats a batch, and has one or names an empty slot")
        return msgspec.structs.replace(frame, sealed=self._slots[slot])


def _is_same(one: Buffer, other: Buffer) -> bool:
    if one is other:
        return True
    # Batches end with their signatures, so comparing the ends rules out most pairs quickly. The
    # full comparison converts to `bytes`, because memoryviews are compared item by item, which
    # takes a hundred times as long.
    return len(one) == len(other) and one[-64:] == other[-64:] and bytes(one) == bytes(other)
