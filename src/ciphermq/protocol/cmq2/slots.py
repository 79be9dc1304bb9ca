"""Slots in which a client keeps a batch that is delivered in several parts."""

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
"""The upper four bits of a DELIVER's flags are the number of a slot."""
_SLOTS: Final = 16
_MAX_SLOT_BYTES: Final = 8 * limits.MIB
"""Maximum total size of the dead-letter batches that a server caches for one connection."""


class RepeatedBatches:
    """Sends a sealed batch once for several deliveries of parts of it.

    A seal can't be divided. Without this, a batch of 1,000 dead letters with a reason each would
    cross the connection 1,000 times. The client keeps the batch of each DELIVER that has a bitmap,
    in a slot that the server chooses, so a connection that gets only whole batches keeps nothing.
    Dead letters of several batches may alternate, and share all slots but one. Other parts follow
    each other, and have slot 0.
    """

    def __init__(self) -> None:
        self._slots: dict[int, Buffer] = {}
        """The server keeps these in order of use, the least recent first."""

    def encode(self, frame: DeliverFrame) -> list[Buffer]:
        """Return the bytes of a DELIVER with a bitmap, without its batch if the client has that."""
        slots, sealed = self._slots, frame.sealed
        slot = next((slot for slot, kept in slots.items() if _is_same(kept, sealed)), None)
        flags = 0 if slot is None else REPEAT
        if slot is None:
            slot = self._free_slot(len(sealed)) if frame.dead else 0
        slots.pop(slot, None)
        slots[slot] = sealed
        return encode_deliver(frame, flags | slot << _SLOT_SHIFT)

    def _free_slot(self, size: int) -> int:
        """Return a slot for dead letters, after evicting batches until `size` bytes fit."""
        slots = self._slots
        used = [slot for slot in slots if slot]
        while used and (
            len(used) == _SLOTS - 1
            or size + sum(len(slots[slot]) for slot in used) > _MAX_SLOT_BYTES
        ):
            del slots[used.pop(0)]
        return next(slot for slot in range(1, _SLOTS) if slot not in slots)

    def complete(self, frame: DeliverFrame, flags: int) -> DeliverFrame:
        """Return a received DELIVER with its batch; raise `MalformedFrame` if there is none."""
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
    # Batches end with their signatures. Views are compared item by item, which takes a hundred
    # times as long as for `bytes`.
    return len(one) == len(other) and one[-64:] == other[-64:] and bytes(one) == bytes(other)
