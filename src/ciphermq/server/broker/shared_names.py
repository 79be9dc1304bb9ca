"""Lets the batches that have the same sender or routing key share one string in memory."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

_REMEMBERED_NAMES: Final = 4096


# `sys.intern` would do the same, but a free-threaded Python never frees an interned string. Routing
# keys often contain an id, such as an order's number, so the broker would keep one per message.
@lru_cache(_REMEMBERED_NAMES)
def shared(name: str) -> str:
    """Return an equal string that was recently passed to this function, or else `name`."""
    return name
