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

    glibc returns the free memory at the top of its heap to the system once it is twice as large as
    the largest block ever freed (mallopt(3), M_MMAP_THRESHOLD). With batches of some 100 KiB, this
    happens for nearly every batch. The system must then clear and map the pages again, which takes
    as long as encrypting the batch. So this function allocates and frees one large block, which
    raises that threshold. With other C libraries, that does no harm.
    """
    bytes(KEPT_MEMORY)
