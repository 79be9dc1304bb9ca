"""The event loop and the process that a client belongs to.

In any other, its futures would never complete. There the client raises an error at once, instead of
waiting forever.
"""

from __future__ import annotations

import os
from asyncio import get_running_loop

from ciphermq.errors import UsageError
from ciphermq.transport.forking import forked


class Affinity:
    """The event loop and the process in which something is made."""

    __slots__ = ("_loop", "_process")

    def __init__(self) -> None:
        self._loop = get_running_loop()
        self._process = os.getpid()

    @property
    def here(self) -> bool:
        """Whether the caller runs in that loop. A process that becomes a daemon keeps its loop."""
        try:
            return get_running_loop() is self._loop
        except RuntimeError:
            return False

    def check(self) -> None:
        """Raise `UsageError` in any other loop or process. Called for every message, so it is
        quick."""
        try:
            if get_running_loop() is self._loop:
                return
        except RuntimeError:
            pass
        if os.getpid() != self._process:
            raise UsageError(forked(self._process))
        raise UsageError(
            "this client belongs to another event loop: use it in the one that it was connected "
            "in, within one `asyncio.run`, or connect another here"
        )

    @property
    def over(self) -> bool:
        """Whether the loop has ended or belongs to another process: then nothing is left to
        close."""
        return self._loop.is_closed() or (os.getpid() != self._process and not self.here)
