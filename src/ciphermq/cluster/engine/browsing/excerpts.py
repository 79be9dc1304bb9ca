"""Caches what a scan of a queue has seen, for the further requests of the same command.

A client lists a queue page by page, and opens dead letters one by one. But RabbitMQ can only be
read from a queue's head, so a scan for each request would take quadratic time.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from ciphermq._common.limits import MIB
from ciphermq.protocol.ids import INDEX_BITS
from ciphermq.server.engine.interface import Peeked

_MAX_BYTES: Final = 64 * MIB
"""Roughly the most memory that a server's cached excerpts of queues take together."""
_ROW_BYTES: Final = 1024
_RECEIVER_BYTES: Final = 256
_IDLE_TIMEOUT: Final = 5.0
"""Seconds after its last use at which an excerpt is dropped."""
_MAX_AGE: Final = 60.0


class Excerpt:
    """Consecutive batches of a queue, as one scan has seen them."""

    def __init__(self, waiting: int) -> None:
        self.waiting = waiting
        """How many batches the queue had at the scan."""
        self.start = 0
        """The offset of the first row in the queue."""
        self.rows: list[Peeked] = []
        self.has_end = False
        """Whether no batch followed the last row."""
        self.size = 0
        self.made_at = time.monotonic()
        self._dead: dict[int, list[tuple[Peeked, bytes]]] = {}

    @property
    def is_full(self) -> bool:
        """Whether the excerpt has used up its memory."""
        return self.size >= _MAX_BYTES

    def add(self, row: Peeked, state_size: int, sealed: bytes | None) -> None:
        """Append a batch. `state_size` is the size of its delivery state, with all reasons."""
        self.rows.append(row)
        self.size += _ROW_BYTES + state_size + _RECEIVER_BYTES * len(row.header.receivers)
        if sealed is not None and row.dead is not None:
            key = int.from_bytes(row.batch_id, "big") >> INDEX_BITS
            self._dead.setdefault(key, []).append((row, sealed))
            self.size += len(sealed)

    def page(self, offset: int, batches: int, waiting: int) -> list[Peeked] | None:
        """Return a page of a queue that has `waiting` batches now, or None if rows are missing."""
        if offset < self.start:
            return None
        rows = self.rows[offset - self.start : offset - self.start + batches]
        is_last = self.has_end and waiting == self.waiting
        return rows if len(rows) == batches or is_last else None

    def dead_letter(self, broker_id: int) -> tuple[Peeked, bytes] | None:
        """Return the batch that contains a dead letter, or None if the excerpt lacks it."""
        for row, sealed in self._dead.get(broker_id >> INDEX_BITS, ()):
            index = broker_id - int.from_bytes(row.batch_id, "big")
            if index >= 0 and row.live >> index & 1:
                return row, sealed
        return None


class Excerpts:
    """The latest excerpt of each queue that is being listed."""

    def __init__(self) -> None:
        self._kept: dict[str, tuple[Excerpt, asyncio.TimerHandle]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._kept

    def get(self, name: str, waiting: int) -> Excerpt | None:
        """Return a queue's excerpt, or None if it is outdated. The queue has `waiting` batches."""
        excerpt = self.drop(name)
        if excerpt is None or time.monotonic() - excerpt.made_at > _MAX_AGE:
            return None
        # New batches join the queue's end and change no offset, but a removal changes them all.
        if waiting < excerpt.waiting:
            return None
        self.keep(name, excerpt)
        return excerpt

    def keep(self, name: str, excerpt: Excerpt) -> None:
        """Cache an excerpt, and drop the least recently used ones if memory is short."""
        self.drop(name)
        size = excerpt.size + sum(each.size for each, _ in self._kept.values())
        while size > _MAX_BYTES and (oldest := self.drop(next(iter(self._kept), ""))):
            size -= oldest.size
        timer = asyncio.get_running_loop().call_later(_IDLE_TIMEOUT, self.drop, name)
        self._kept[name] = excerpt, timer

    def drop(self, name: str) -> Excerpt | None:
        """Remove and return a queue's excerpt, or return None if there is none."""
        if name not in self._kept:
            return None
        excerpt, timer = self._kept.pop(name)
        timer.cancel()
        return excerpt
