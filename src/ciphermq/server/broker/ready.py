"""The order of a queue's ready entries.

New entries are appended to a deque, so the deque is in the order of their queue position, `pos`.
Requeued entries go into a separate heap, which is also ordered by `pos`. The next entry to deliver
is the first of the deque or the first of the heap, whichever has the lower `pos`. So a requeued
batch keeps its old place, and no entry has to move.

An entry that stops being ready without a delivery (because it expires, or because a full disk has
refused its publish) is *stale*: it stays where it is, and is skipped later. When half of the
entries are stale, all stale ones are removed.

A long queue keeps its middle part on disk, in *pages* (runs of consecutive entries). Its oldest
entries stay in the deque `_fresh`. New entries are appended to a second deque, `newest`, and move
from there into pages::

    oldest ── `_fresh` (in memory) ── `pages` (on disk) ── `newest` (in memory) ── latest

When all entries in front of the first page are gone, that page is read back into `_fresh`. Once the
pages are used up too, the queue goes back to a single deque.
"""

from __future__ import annotations

import heapq
import sys
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, count, islice
from typing import Any, Final, NoReturn, Protocol

from ciphermq.protocol.bitmap import Bitmap

_SWEEP_FROM: Final = 64
"""An entry that expires or is removed stays in the ready queue as a stale entry, and is skipped
later. A clean-up is considered only once more than this many entries are stale.
"""


class OrderedEntry(Protocol):
    """The part of a `QueueEntry` that `ReadyQueue` uses."""

    pos: int

    @property
    def ready(self) -> Bitmap: ...
    @property
    def waiting_ms(self) -> int: ...


class OrderedPage(Protocol):
    """The part of a `QueuePage` that `ReadyQueue` uses."""

    first: int
    last: int
    since_ms: int
    entries: list[Any] | None


class ReadyQueue[E: OrderedEntry, P: OrderedPage]:
    """The ready entries of a queue, in order.

    A queue has two of these: one for sealed batches, and one for messages of an extension's kind.
    """

    def __init__(self) -> None:
        self._fresh: deque[E] = deque()
        self._returned: list[tuple[int, int, E]] = []
        self._ties = count()
        self._stale_entries = 0
        self.pages: list[P] = []
        """The queue's pages, in order. A page is a run of waiting batches that has moved to the
        disk. Use `add_page` and `remove_page` to change the list.
        """
        self.newest = self._fresh
        """The deque to which new entries are appended. In a short queue, this is the only deque. In
        a long queue it is a second one, whose entries come after all pages on disk.
        """
        self.most = sys.maxsize
        """When the deque `newest` has this many entries, they begin to move to pages on disk."""
        self.pageable = False
        """Whether this queue's entries may move to the disk when the queue is long."""
        self.read: Callable[[P], list[E]] = _no_pages
        """The function that reads a page's entries into memory and frees the stored page."""
        self._edge = 0
        """A long queue appends its new entries to a second deque, `newest`. This is the lowest
        queue position that an entry in that deque can have.
        """
        self._behind: int | None = None
        """A long queue has three parts: the deque `_fresh`, then pages on disk, then the deque
        `newest`. This is the queue position at which the first page begins or, if there is no page,
        at which `newest` begins. It is None if the queue has only the first part.
        """

    @property
    def fresh(self) -> Iterator[E]:
        """Entries in memory that were never delivered, in order."""
        if self._behind is None:
            return iter(self._fresh)
        opened = chain.from_iterable(page.entries for page in self.pages if page.entries)
        return heapq.merge(self._fresh, opened, self.newest, key=_pos)

    def fresh_from(self, pos: int) -> Iterator[E]:
        """Return the entries in memory that were never delivered, from the position `pos` on."""
        runs: list[Sequence[E]] = [
            self._fresh,
            *(page.entries for page in self.pages if page.entries),
        ]
        if self.divided:
            runs.append(self.newest)
        rests = (islice(run, bisect_left(run, pos, key=_pos), None) for run in runs)
        return heapq.merge(*rests, key=_pos)

    @property
    def returned(self) -> Iterator[E]:
        """The entries that were requeued, in no particular order."""
        return (entry for _, _, entry in self._returned)

    def insert(self, entry: E) -> None:
        """Add a new entry in the order of its queue position, which is usually at the end."""
        last = self.newest[-1].pos if self.newest else self._edge - 1
        if last < entry.pos:
            self.newest.append(entry)
        else:
            self.put_back(entry)

    def put_back(self, entry: E) -> None:
        """Return an entry to its old place in the queue, after it was taken out."""
        heapq.heappush(self._returned, (entry.pos, next(self._ties), entry))

    def head(self) -> E | None:
        """Return the oldest ready entry, without removing it."""
        while True:
            first = self._head_in_memory()
            behind = self._behind
            if behind is None or (first is not None and first.pos < behind) or not self._advance():
                return first

    def _head_in_memory(self) -> E | None:
        fresh, returned = self._fresh, self._returned
        while fresh and not fresh[0].ready:
            fresh.popleft()
        while returned and not returned[0][2].ready:
            heapq.heappop(returned)
        first = fresh[0] if fresh else None
        if returned and (first is None or returned[0][0] < first.pos):
            first = returned[0][2]
        return first

    def oldest_ms(self) -> int:
        """Return since when the oldest ready entry has waited, without reading a page."""
        first = self._head_in_memory()
        if self.pages and (first is None or first.pos > self.pages[0].first):
            page = self.pages[0]
            if page.entries is None:
                return page.since_ms
            first = next((entry for entry in page.entries if entry.ready), first)
        if first is None:
            first = next((entry for entry in self.newest if entry.ready), None)
        return first.waiting_ms if first is not None else 0

    def take(self, entry: E) -> None:
        """Remove `entry`, which `head` has just returned."""
        if self._fresh and self._fresh[0] is entry:
            self._fresh.popleft()
        else:
            heapq.heappop(self._returned)

    def note_stale(self) -> None:
        """Note that an entry is not ready any more; remove stale entries if there are many."""
        self._stale_entries += 1
        if self._stale_entries <= _SWEEP_FROM:
            return
        if self._stale_entries * 2 > len(self._fresh) + len(self._returned):
            whole = self.newest is self._fresh
            self._fresh = deque(entry for entry in self._fresh if entry.ready)
            if whole:
                self.newest = self._fresh
            self._returned = [each for each in self._returned if each[2].ready]
            heapq.heapify(self._returned)
            self._stale_entries = 0

    def restore(self, entries: list[E]) -> None:
        """Replace all entries in memory by these, sorted by `pos`."""
        ordered = sorted(entries, key=_pos)
        self._returned.clear()
        self._stale_entries = 0
        self._fresh = self.newest = deque(ordered)
        if self.pages:
            self._edge = self.pages[-1].last + 1
            end = bisect_left(ordered, self._edge, key=_pos)
            self._fresh, self.newest = deque(ordered[:end]), deque(ordered[end:])
        self._update_boundary()

    # --- pages --------------------------------------------------------------------------------

    @property
    def divided(self) -> bool:
        """Whether new entries go into a second deque (`newest`), as they do in a long queue."""
        return self.newest is not self._fresh

    def divide(self) -> None:
        """Start a second deque, `newest`, for new entries, which can then move to pages on disk."""
        self._edge = self._fresh[-1].pos + 1 if self._fresh else 0
        self.newest = deque()
        self._update_boundary()

    def keep(self, entries: list[E]) -> None:
        """Put back entries that the caller took from `newest`, but could not move to the disk."""
        if not self.pages:
            self._fresh.extend(entries)
            self._edge = entries[-1].pos + 1
            self._update_boundary()
            return
        for entry in entries:
            if entry.ready:
                self.put_back(entry)

    def add_page(self, page: P) -> None:
        """Add a page, in its place between the others."""
        insort(self.pages, page, key=_first)
        self._update_boundary()

    def remove_page(self, page: P) -> None:
        """Remove a page."""
        self.pages.remove(page)
        self._edge = max(self._edge, page.last + 1)
        self._update_boundary()

    def clear_pages(self) -> list[P]:
        """Remove all pages; return them."""
        pages, self.pages = self.pages, []
        self._update_boundary()
        return pages

    def _update_boundary(self) -> None:
        if self.pages:
            self._behind = self.pages[0].first
        else:
            self._behind = self._edge if self.divided else None

    def _advance(self) -> bool:
        """Move the next entries to the front of the queue; return False if there are none.

        They come from the first page on disk, or else from the deque `newest`.
        """
        if self.pages:
            page = self.pages[0]
            entries = self.read(page) if page.entries is None else page.entries
            page.entries = None
            self.remove_page(page)
            # The page's entries go to the front of `_fresh`, which must stay sorted by position.
            # But after a replay of the journal, `_fresh` may already hold entries whose positions
            # lie within the page's range. So first move those entries to the heap of requeued
            # entries, from which they are still delivered in order.
            while self._fresh and self._fresh[0].pos < page.last:
                self.put_back(self._fresh.popleft())
            self._fresh.extendleft(reversed(entries))
            return True
        if self.divided:
            self._fresh.extend(self.newest)
            self.newest = self._fresh
            self._update_boundary()
            return True
        return False

    def reaches_pages(self, found: list[E], most: int) -> bool:
        """Read the next page if it may contain any of the first `most` entries.

        `found` are the first entries in memory. Returns whether a page was read, in which case the
        caller must search again.
        """
        if not self.pages or (len(found) >= most and found[-1].pos < self.pages[0].first):
            return False
        return self._advance()


def _pos(entry: OrderedEntry) -> int:
    return entry.pos


def _first(page: OrderedPage) -> int:
    return page.first


def _no_pages(_page: OrderedPage) -> NoReturn:
    raise LookupError("this queue has no pages")
