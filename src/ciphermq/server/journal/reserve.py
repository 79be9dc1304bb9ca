"""The reserve: disk space that the journal holds back for when the disk is full.

Freeing space requires writing acks and compaction's copies first, and the reserve is for those.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from ciphermq._common import limits
from ciphermq.server.journal.disk import NO_SPACE, Files

NAME: Final = "reserve"
_STEPS: Final = 256
_LARGEST_STEP: Final = 64 * limits.KIB
"""On a full disk, the reserved space is released in steps. A step is a 256th of the reserve's size,
but at most this many bytes. Steps are small, because any part of a step that the journal doesn't
use is soon taken by the program that filled the disk, or by the broker's own logs.
"""
_LEFT_STEPS: Final = 4
"""If the disk is too full for the journal's whole reserve of space, the journal reserves as much as
fits, but leaves some space free for the catalog and the audit trail. This constant says how much it
leaves, in allocation steps. A step has at most `_LARGEST_STEP` bytes.
"""
_LOAN_BYTES: Final = 256 * limits.KIB
"""How many bytes of its reserved disk space the journal gives up at a time for other files, when
the disk is full. A start needs such space before the journal is open (for SQLite's shared memory
and write-ahead log, and for the audit trail), and so does storing a key record.
"""
_LENT_FRACTION: Final = 8
"""On a full disk, the catalog may take at most an eighth of the journal's reserved space for key
records. The rest is needed for the copies that compaction makes.
"""
_PAGE: Final = 4 * limits.KIB


class Reserve:
    """A preallocated file that holds disk space in reserve. It shrinks when the disk is full.

    Acks, compaction copies and all other records that help to free space may use the released
    space. Publishes may not: they are refused until the reserve has its full size again. After the
    start only the writer thread changes the reserve.
    """

    def __init__(self, files: Files, directory: Path, size: int) -> None:
        self._files = files
        self._path = directory / NAME
        self._step = max(1, min(size // _STEPS, _LARGEST_STEP))
        self.size = size
        self.held = 0
        """The bytes of the disk that the reserve holds now."""
        self._lent = 0
        self._fd = -1

    @property
    def whole(self) -> bool:
        """Whether the reserve has its full size, so that publishes may be written."""
        return self.held >= self.size

    def open(self) -> None:
        """Open the reserve's file, if there is one. `remake` then gives the file its full size."""
        with contextlib.suppress(FileNotFoundError):
            self._fd = self._files.open(self._path)
            self.held = self._files.size(self._fd)

    def remake(self) -> bool:
        """Allocate the whole reserve, or as much as fits; return whether it is whole.

        Even a partial reserve is useful: it keeps the space that deleting one segment has freed,
        and compacting the next segment needs that space.
        """
        if self.held > self.size:
            self.held = self.size
            self._files.truncate(self._fd, self.held)
        if self.whole or self._grow(self.size):
            self._lent = 0
            return True
        steps = self._files.free(self._path.parent) // self._step - _LEFT_STEPS
        steps = min(steps, (self.size - self.held - 1) // self._step)
        while steps > 0 and not self._grow(self.held + steps * self._step):
            steps //= 2  # a quota may allow less than the file system reports
        return False

    def _grow(self, size: int) -> bool:
        try:
            if self._fd < 0:
                self._fd = self._files.open(self._path, create=True)
            self._files.preallocate(self._fd, size)
            self._files.sync(self._fd)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            if self._fd >= 0:
                self._files.truncate(self._fd, self.held)
            return False
        self.held = size
        return True

    def release(self, need: int) -> bool:
        """Release at least `need` bytes, or all that is left; return False if nothing is left."""
        if not self.held:
            return False
        self.held = max(0, self.held + need // -self._step * self._step)
        self._files.truncate(self._fd, self.held)
        self._files.sync(self._fd)  # some file systems free the blocks only when they sync
        return True

    def lend(self) -> bool:
        """Give up a little of the reserved disk space, so that the catalog can write.

        Returns False if the catalog has already had as much of the reserve as it may take, or if
        the reserve is used up.
        """
        if self._lent * _LENT_FRACTION >= self.size:
            return False
        self._lent += _LOAN_BYTES
        return self.release(_LOAN_BYTES)

    def take_back(self, size: int) -> None:
        """Grow the reserve back to `size`, or as far as the free space allows."""
        size = min(size, self.held + self._files.free(self._path.parent) // _PAGE * _PAGE)
        if size > self.held:
            self._grow(size)

    def retry[T](self, write: Callable[[], T], need: int) -> T:
        """Call `write` until the disk has space for it, releasing `need` bytes after each failure.

        Raises the `OSError` of a full disk when the reserve is used up.
        """
        while True:
            try:
                return write()
            except OSError as error:
                if error.errno not in NO_SPACE or not self.release(need):
                    raise

    def close(self) -> None:
        if self._fd >= 0:
            self._files.close(self._fd)
            self._fd = -1


@contextlib.contextmanager
def free_space_for_start(files: Files, directory: Path) -> Iterator[None]:
    """If the disk is full, release a little of the journal's reserve so that a broker can start.

    Wrap the broker's start in this context manager. If the start succeeds, opening the journal
    refills the reserve as far as possible. If the start fails, this function refills the reserve.
    Otherwise a service manager that keeps repeating a failed start would use the reserve up.

    A journal that is missing, in use or unreadable causes no error here, because the start itself
    reports that.
    """
    held = 0
    with contextlib.suppress(OSError):
        if (need := _LOAN_BYTES - files.free(directory)) > 0:
            with _locked_reserve(files, directory) as reserve:
                held = reserve.held
                reserve.release(need)
    try:
        yield
    except BaseException:
        if held:
            with contextlib.suppress(OSError), _locked_reserve(files, directory) as reserve:
                reserve.take_back(held)
        raise


@contextlib.contextmanager
def _locked_reserve(files: Files, directory: Path) -> Iterator[Reserve]:
    with contextlib.ExitStack() as stack:
        stack.callback(files.close, files.lock(directory))
        reserve = Reserve(files, directory, limits.JOURNAL_RESERVE)
        stack.callback(reserve.close)
        reserve.open()
        yield reserve
