"""Tunes the C library's memory allocator for processes that handle batches."""

from __future__ import annotations

import functools
from typing import Final

from ciphermq._common import limits

KEPT_MEMORY: Final = 16 * limits.MIB  # limit
"""Half of the freed memory that a process keeps for its next batches instead of returning it to the
system."""


@functools.cache
def keep_freed_memory() -> None:
    """Make glibc keep freed memory for the next batch instead of returning it to the system.

    glibc returns the free end of its heap when that is twice the largest block ever freed
    (mallopt(3), M_MMAP_THRESHOLD). With batches of some 100 KiB, this happens for nearly every
    batch. The system then clears and maps the pages again, which takes as long as encrypting the
    batch. Freeing one large, untouched block raises that threshold; with other C libraries it does
    no harm.
    """
    bytes(KEPT_MEMORY)
