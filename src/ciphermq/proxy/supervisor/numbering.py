"""A session counter that all workers share."""

from __future__ import annotations

import os
from typing import Self


class SessionNumbers:
    """Numbers the sessions from 1, in the order in which clients connect, across all workers.

    Operators and scripts use the numbers (``SESSION 1 PAUSE``), so the first client of a new proxy
    has to be session 1. The counter is the offset of an open file that the workers share and never
    read. Moving that offset is atomic for all processes (POSIX, XSH 2.9.7) and takes a microsecond.
    Asking the supervisor would cost each client a round trip.
    """

    def __init__(self, descriptor: int) -> None:
        """Continue a shared counter. This object owns the descriptor from now on."""
        self.descriptor = descriptor

    @classmethod
    def begin(cls, first: int) -> Self:
        """Make a new counter that starts at `first`."""
        # Only the file's offset is used, so any regular file would do. This module's own file is
        # always readable.
        descriptor = os.open(__file__, os.O_RDONLY | os.O_CLOEXEC)
        os.lseek(descriptor, first, os.SEEK_SET)
        return cls(descriptor)

    def take(self) -> int:
        """Return the next session number. No other process gets the same number."""
        return os.lseek(self.descriptor, 1, os.SEEK_CUR) - 1

    @property
    def next(self) -> int:
        """The number that `take` would return now."""
        return os.lseek(self.descriptor, 0, os.SEEK_CUR)
