"""Tells whether an object was made in this process, or was inherited through a fork.

Python's fork hooks can't answer that question. A server that is written in C, such as uWSGI, forks
without running them. So a mark relies on two facts from the kernel:

- A child has another process id than its parent.
- Linux fills a page with zeros in every child, if the parent has asked for that. This matters when
  the ids are equal: the child can be the first process of a new PID namespace, as its parent is in
  a container, or a later descendant can get the id of an ancestor that has ended.
"""

from __future__ import annotations

import mmap
import os
import sys
from contextlib import suppress
from typing import Final

_MADV_WIPEONFORK: Final = 18
"""Linux's request, since version 4.14, to give children zeros in place of a page's content.
Python's `mmap` has no name for the request.
"""


class ProcessMark:
    """Stands for the process that has made it. A mark takes one page of memory."""

    __slots__ = ("_page", "_process")

    def __init__(self) -> None:
        self._process = os.getpid()
        self._page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
        if sys.platform == "linux":
            # Old kernels and some sandboxes refuse the request. The process id then decides alone.
            with suppress(OSError):
                self._page.madvise(_MADV_WIPEONFORK)
        self._page[0] = 1

    def is_inherited(self) -> bool:
        """Return whether the calling process is a descendant of the one that made this mark."""
        return not self._page[0] or os.getpid() != self._process
