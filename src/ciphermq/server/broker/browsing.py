"""Lists entries from the middle of a queue, without bringing its pages back into memory."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from operator import attrgetter

from ciphermq.server.broker.pages import Pager
from ciphermq.server.broker.queues import Queue, QueueEntry, QueuePage


def entries_from(queue: Queue, pager: Pager | None, offset: int, most: int) -> list[QueueEntry]:
    """Return up to `most` entries after the first `offset`. Those of pages are copies.

    A page counts as one run, so that it can be skipped unread. The few entries in memory that lie
    between its rows are listed after it.
    """
    pages = [page for page in queue.sealed.pages if page.entries is None]
    if pager is None or not pages:
        return queue.oldest(offset + most)[offset:]
    in_memory = sorted(queue.entries(), key=attrgetter("pos"))
    found: list[QueueEntry] = []
    ordered: Iterable[QueueEntry | QueuePage] = heapq.merge(in_memory, pages, key=_position)
    for each in ordered:
        count = each.batches if isinstance(each, QueuePage) else 1
        if offset < count:
            found += pager.copies(each)[offset:] if isinstance(each, QueuePage) else [each]
        offset = max(0, offset - count)
        if len(found) >= most:
            break
    return found[:most]


def _position(each: QueueEntry | QueuePage) -> int:
    return each.first if isinstance(each, QueuePage) else each.pos
