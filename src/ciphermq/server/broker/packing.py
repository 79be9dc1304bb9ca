"""Packs a batch's publish time, size and location in the journal into one integer.

One integer takes 48 bytes of memory, and three take 112. When waiting batches move to pages on
disk, the packed integer is stored unchanged. `place` is the location in the journal::

    place | size (32 bits) | publish time in ms (48 bits)
"""

from __future__ import annotations

from typing import Final

SIZE_SHIFT: Final = 48
_SIZE_BITS: Final = 32
TIME: Final = (1 << SIZE_SHIFT) - 1
"""The mask for the publish time in `StoredBatch.packed`."""
SIZE: Final = (1 << _SIZE_BITS) - 1
PLACE_SHIFT: Final = SIZE_SHIFT + _SIZE_BITS
PLACED: Final = 1 << PLACE_SHIFT
"""The lowest bit of the journal location in `StoredBatch.packed`. A smaller value means that the
batch's location is not known yet.
"""


def pack(published_ms: int, size: int, place: int = 0) -> int:
    """Pack the values of `StoredBatch.packed`: one integer takes 48 bytes, three take 112."""
    return place << PLACE_SHIFT | size << SIZE_SHIFT | published_ms
