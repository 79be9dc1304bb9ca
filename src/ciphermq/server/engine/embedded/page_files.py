"""Stores pages on disk: runs of waiting batches, and parts of the deduplication table.

The files are a cache. Everything in them can be rebuilt from the journal, so nothing waits for them
to reach the disk, and a start that finds them incomplete recreates them. They are synced only
before a checkpoint refers to them.

Pages are appended to a file until it is full. A file is deleted when neither the broker nor the
last checkpoint needs any of its pages. A separate thread does the writing, so that a slow disk
doesn't stop the event loop. A page stays in memory until it is written, or for as long as the disk
is full.
"""

from __future__ import annotations

import re
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from concurrent.futures import Executor, Future
from pathlib import Path
from typing import Final
from zlib import crc32

from ciphermq._common.process import threads
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import Unavailable
from ciphermq.server.broker.page_format import PageRef
from ciphermq.server.engine.embedded.compaction import Segments
from ciphermq.server.engine.embedded.payload_cache import segment_of
from ciphermq.server.journal import Files
from ciphermq.server.journal.disk import write_all

_NAME: Final = re.compile(r"pages-([0-9a-f]{12})")
_OPEN_READERS: Final = 8
"""How many files of pages (runs of waiting batches) are kept open for reading. A few are enough,
because pages are mostly read in the order in which they were written.
"""
_SPARSE: Final = 4
"""When less than a quarter of a page file is still needed, its remaining pages (runs of waiting
batches) are moved, so that the file can be deleted.
"""
_CHECKERS: Final = 2
"""The number of threads that verify the checksums of the checkpoint's pages on disk when the broker
starts.
"""

_log = get_logger("engine")


class PageFiles:
    """Implements `ciphermq.server.broker.pages.PageStore`, over one directory.

    All methods except `flush`, `clean` and `check` must be called on one thread at a time.
    """

    def __init__(self, files: Files, directory: Path, segments: Segments, file_size: int) -> None:
        self.directory = directory
        self.on_lost: Callable[[Exception], None] = lambda _error: None
        """Called when a page of stored data can't be read from disk. Only a restart can rebuild the
        page.
        """
        self._files = files
        self._segments = segments
        self._file_size = file_size
        self._last = 0
        self._end = 0
        self._live: Counter[int] = Counter()
        """For each file, the size of the pages in it that the broker still needs."""
        self._unwritten: dict[tuple[int, int], bytes] = {}
        self._freed: list[tuple[int, int]] = []
        """Pages that the broker has freed before they reached the disk. They stay in memory,
        because a checkpoint may still need them.
        """
        self._readers: OrderedDict[int, int] = OrderedDict()
        self._executor: Executor | None = None
        self._writers: dict[int, int] = {}
        """The descriptors of files that are not synced yet. Only the writing thread uses them."""
        self._failed = False

    # --- start and stop -----------------------------------------------------------------------

    def open(self, needed: Iterable[PageRef]) -> None:
        """Note which pages are `needed`, and delete the files that contain none of them."""
        for number, _, length, _ in needed:
            self._live[number] += length
        if self.directory.name in self._files.names(self.directory.parent):
            numbers = self._numbers()
            self._last, self._end = max(numbers, default=0), self._file_size
            self._delete([number for number in numbers if not self._live[number]])

    def check(self, refs: Iterable[PageRef]) -> str | None:
        """Read the pages and verify their checksums; return the first problem, or None."""

        def problem(part: list[PageRef]) -> str | None:
            for number, at, length, crc in part:
                # Check the range before reading, because a read allocates `length` bytes even if
                # the file is smaller.
                inside = 0 <= at <= at + length <= sizes[number]
                if not inside or crc32(self._files.pread(fds[number], length, at)) != crc:
                    return f"{self._path(number).name} is damaged at offset {at}"
            return None

        fds: dict[int, int] = {}
        wanted = list(refs)
        try:
            for number in sorted({ref[0] for ref in wanted}):
                fds[number] = self._files.open(self._path(number), write=False)
            sizes = {number: self._files.size(fd) for number, fd in fds.items()}
            with threads.standard_pool(_CHECKERS, "ciphermq-page-check") as checkers:
                parts = [wanted[first::_CHECKERS] for first in range(_CHECKERS)]
                return next(filter(None, checkers.map(problem, parts)), None)
        except OSError as error:
            return f"{error.filename or self.directory}: {error.strerror}"
        finally:
            for fd in fds.values():
                self._files.close(fd)

    def start(self) -> None:
        """From now on, write pages in a separate thread, and not in the caller's."""
        self._executor = threads.standard_pool(1, "ciphermq-pages")

    def submit[T](self, work: Callable[[], T]) -> Future[T]:
        """Run `work` in the writing thread, after all pages so far have been written."""
        if self._executor is None:
            raise Unavailable("the broker is stopping, or has not started")
        return self._executor.submit(work)

    def close(self) -> None:
        """Wait for the thread, then close all files."""
        if self._executor is not None:
            self._executor.shutdown(wait=True)
            self._executor = None
        for fds in (self._writers, self._readers):
            while fds:
                self._files.close(fds.popitem()[1])

    # --- pages --------------------------------------------------------------------------------

    def write(self, data: bytes) -> PageRef:
        """Store a page. This never fails: if the disk can't take the data, it stays in memory."""
        if not self._last or self._end + len(data) > self._file_size:
            self._last += 1
            self._end = 0
        number, at = self._last, self._end
        self._end += len(data)
        self._live[number] += len(data)
        self._unwritten[number, at] = data
        if self._executor is None:
            self._write(number, at, data)
        else:
            self._executor.submit(self._write, number, at, data)
        return number, at, len(data), crc32(data)

    def read(self, ref: PageRef) -> bytes:
        """Return a page; raise `Unavailable` if it is damaged."""
        number, at, length, crc = ref
        data = self._unwritten.get((number, at))
        if data is not None:
            return data
        try:
            data = self._files.pread(self._reader(number), length, at)
        except OSError as error:
            raise self._lost(number, at, f"can't be read ({error.strerror})") from error
        if len(data) != length or crc32(data) != crc:
            raise self._lost(number, at, "fails its checksum")
        return data

    def _lost(self, number: int, at: int, what: str) -> Unavailable:
        error = Unavailable(
            f"{self._path(number)}: the page at offset {at} {what}. No message is lost: start the "
            "broker again, and it makes the file anew from the journal"
        )
        self.on_lost(error)
        return error

    def _reader(self, number: int) -> int:
        fd = self._readers.get(number)
        if fd is None:
            fd = self._readers[number] = self._files.open(self._path(number), write=False)
            if len(self._readers) > _OPEN_READERS:
                self._files.close(self._readers.popitem(last=False)[1])
        else:
            self._readers.move_to_end(number)
        return fd

    def free(self, ref: PageRef) -> None:
        """Note that the broker no longer needs a page. A checkpoint may still need it."""
        self._live[ref[0]] -= ref[2]
        if ref[:2] in self._unwritten:
            self._freed.append(ref[:2])

    def forget_freed(self) -> None:
        """Drop from memory the pages that were freed before they were written to disk.

        A checkpoint may still need such pages, so call this only while none is being made.
        """
        for place in self._freed:
            self._unwritten.pop(place, None)
        self._freed.clear()

    def is_sparse(self, ref: PageRef) -> bool:
        """Whether a page should be rewritten, so that its nearly empty file can be deleted."""
        return ref[0] < self._last and self._live[ref[0]] * _SPARSE < self._file_size

    def segment_of(self, place: int) -> int:
        """Return the segment of the journal that contains the bytes at `place`."""
        return segment_of(place)

    def released(self, segment: int, batches: int, size: int) -> None:
        """Note that `batches` batches with `size` bytes in a segment are no longer needed."""
        self._segments.changed(segment, -batches, -size)

    # --- in the writing thread ----------------------------------------------------------------

    def _write(self, number: int, at: int, data: bytes) -> None:
        try:
            write_all(self._files, self._writer(number), [data], at)
        except OSError as error:
            if not self._failed:
                self._failed = True
                _log.warning(
                    "waiting messages need more memory, because they can't be moved to the disk",
                    directory=str(self.directory),
                    reason=error.strerror,
                )
            return
        self._failed = False
        self._unwritten.pop((number, at), None)

    def _writer(self, number: int) -> int:
        fd = self._writers.get(number)
        if fd is None:
            if self.directory.name not in self._files.names(self.directory.parent):
                self._files.make_directory(self.directory)
            there = self._path(number).name in self._files.names(self.directory)
            fd = self._files.open(self._path(number), create=not there)
            self._writers[number] = fd
        return fd

    def flush(self) -> None:
        """Sync all pages that were written before this was called; raise `OSError` if that fails.

        Call this in the writing thread, see `submit`.
        """
        # The broker's thread may change `_unwritten` during this loop, so we iterate over a copy.
        for (number, at), data in dict(self._unwritten).items():
            write_all(self._files, self._writer(number), [data], at)
            self._unwritten.pop((number, at), None)
        while self._writers:
            number, fd = self._writers.popitem()
            try:
                self._files.sync(fd)
            finally:
                self._files.close(fd)
        if self.directory.name in self._files.names(self.directory.parent):
            self._files.sync_directory(self.directory)

    def clean(self, needed: Iterable[PageRef]) -> list[int]:
        """Delete the files that have no page which the broker or the checkpoint still needs.

        `needed` lists the checkpoint's pages. Call this in the writing thread, and then pass the
        result to `deleted`.
        """
        kept = {number for number, *_ in needed} | {self._last}
        numbers = [each for each in self._numbers() if each not in kept and not self._live[each]]
        self._delete(numbers)
        return numbers

    def deleted(self, numbers: Iterable[int]) -> None:
        """Close deleted files. Their disk space is not freed while they are open."""
        for number in numbers:
            if (fd := self._readers.pop(number, None)) is not None:
                self._files.close(fd)

    def _delete(self, numbers: list[int]) -> None:
        for number in numbers:
            self._files.unlink(self._path(number))
            del self._live[number]

    def _numbers(self) -> list[int]:
        found = (_NAME.fullmatch(name) for name in self._files.names(self.directory))
        return sorted(int(match[1], 16) for match in found if match)

    def _path(self, number: int) -> Path:
        return self.directory / f"pages-{number:012x}"
