"""Tunes the C library's memory allocator for processes that handle batches."""

from __future__ import annotations

import functools
from typing import Final

from ciphermq._common import limits

KEPT_MEMORY: Final = 16 * limits.MIB  # limit
"""Size of a block that a process allocates and frees once, to tune glibc's allocator. The process
then keeps up to twice this much freed memory for its next batches, instead of returning it to the
system.
"""


@functools.cache
def keep_freed_memory() -> None:
    """Make glibc keep freed memory for the next batch instead of returning it to the system.

    glibc returns the free end of its heap to the system when that end is twice as large as the
    largest block ever freed (mallopt(3), M_MMAP_THRESHOLD). With batches of some 100 KiB, this
    happens for nearly every batch. The system then clears and maps the pages again, which takes as
    long as encrypting the batch. Freeing one large, untouched block raises that threshold. With
    other C libraries it does no harm.
    """
    bytes(KEPT_MEMORY)
