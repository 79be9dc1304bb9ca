"""Lists entries from the middle of a queue, without moving those on disk back into memory."""

from __future__ import annotations

import heapq
from bisect import bisect_right
from itertools import islice
from operator import attrgetter

from ciphermq.server.broker.pages import Pager
from ciphermq.server.broker.queues import Queue, QueueEntry, QueuePage


def entries_from(queue: Queue, pager: Pager | None, pos: int, most: int) -> list[QueueEntry]:
    """Return up to `most` entries from the queue position `pos` on.

    Entries that are in pages on disk are returned as copies.
    """
    in_memory = queue.oldest_in_memory(most, pos)
    if pager is None:
        return in_memory
    pages = (page for page in _on_disk(queue) if page.last >= pos)
    copies = (entry for page in pages for entry in pager.copies(page) if entry.pos >= pos)
    return list(islice(heapq.merge(in_memory, copies, key=attrgetter("pos")), most))


def entries_after(queue: Queue, pager: Pager | None, offset: int, most: int) -> list[QueueEntry]:
    """Return up to `most` entries after the first `offset`.

    Pages on disk that lie wholly before `offset` are not read.
    """
    if offset >= queue.batches + sum(queue.siblings.values()):
        return []
    pages = _on_disk(queue)
    in_memory = queue.oldest_in_memory(offset + 1) if pages else []
    pos = 0
    left = offset
    in_pages = 0
    for page in pages:
        in_pages += page.batches
        skipped = in_pages + bisect_right(in_memory, page.last, key=attrgetter("pos"))
        if skipped > offset:
            break
        pos = page.last + 1
        left = offset - skipped
    return entries_from(queue, pager, pos, left + most)[left:]


def _on_disk(queue: Queue) -> list[QueuePage]:
    return [page for page in queue.sealed.pages if page.entries is None]
