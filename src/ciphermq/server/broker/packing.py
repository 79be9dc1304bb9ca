"""Packs a batch's publish time, size and location in the journal into one integer.

One integer takes 48 bytes of memory, and three take 112. Pages store the packed integer unchanged::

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
"""A `StoredBatch.packed` of at least this value includes the batch's location in the journal."""


def pack(published_ms: int, size: int, place: int = 0) -> int:
    """Pack the values of `StoredBatch.packed`: one integer takes 48 bytes, three take 112."""
    return place << PLACE_SHIFT | size << SIZE_SHIFT | published_ms
