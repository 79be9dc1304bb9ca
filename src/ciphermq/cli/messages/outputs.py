"""The outputs for received batches, which decide when a batch may be acknowledged.

`KeptFile` writes each message exactly once. File and Inbox can't change in one step, so the Inbox
is authoritative: its transaction stores the length of the file. The order is::

    write at the known length  →  sync the file  →  commit "done" and the new length  →  ack

A crash before the commit leaves bytes beyond the stored length. The next start cuts them off, and
the batch is delivered again. After a crash that follows the commit, the batch is delivered again
too, but the Inbox knows it.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from ciphermq._common import disk, limits, system
from ciphermq._common.threads import in_daemon_thread, in_thread
from ciphermq.cli.messages.formats import (
    Form,
    Renderer,
    renderer,
)
from ciphermq.errors import AlreadyDone, StoreError

if TYPE_CHECKING:
    from ciphermq.client.inbox.sqlite_inbox import Inbox
    from ciphermq.client.receiving.messages import Batch


_CREATE: Final = (
    "CREATE TABLE IF NOT EXISTS ciphermq_files (path TEXT PRIMARY KEY, length INTEGER NOT NULL)"
)


class Output(Protocol):
    """Writes batches. They may be acknowledged once `write` has returned."""

    def write(self, batches: Sequence[Batch]) -> None: ...
    async def copy(self, batch: Batch, source: Path) -> None:
        """Write a batch whose only payload is in the file `source`, unchanged."""

    def close(self) -> None: ...


class StreamOutput:
    """Writes batches to standard output, a pipe or a device, which have no length to store."""

    def __init__(self, path: Path | None, form: Form, files: Path | None) -> None:
        """`path`: None for standard output. `form`, `files`: see `renderer`."""
        self._path = path
        self._stream = sys.stdout.buffer if path is None else path.open("wb")
        terminal = sys.stdout.isatty() if path is None else self._stream.isatty()
        self._render = renderer(form, terminal=terminal, files=files)

    def write(self, batches: Sequence[Batch]) -> None:
        """Returns once the bytes are in the pipe or with the reader."""
        for batch in batches:
            self._write(self._render(batch))

    def _write(self, data: bytes) -> None:
        try:
            self._stream.write(data)
            self._stream.flush()
        except OSError as error:
            if self._path is None:
                raise
            raise StoreError(f"{self._path} can't be written: {error.strerror}") from error

    async def copy(self, batch: Batch, source: Path) -> None:
        """See `Output`. The reader may be slow, and must not keep the program from ending."""
        del batch

        def copy() -> None:
            with source.open("rb") as file:
                while data := file.read(limits.MIB):
                    self._write(data)

        await in_daemon_thread(copy)

    def close(self) -> None:
        """Close a pipe or device; standard output stays open."""
        if self._path is not None:
            with contextlib.suppress(OSError):  # `write` has raised it
                self._stream.close()


class AppendedFile:
    """Appends batches to a file. At least once: a redelivered batch is written again."""

    def __init__(self, path: Path, render: Renderer) -> None:
        """Create the file if it is missing. Raises `StoreError` if another run writes to it."""
        self._file = _LockedFile(path)
        self._render = render
        self._end = self._file.size

    def write(self, batches: Sequence[Batch]) -> None:
        """Returns once the bytes are on the disk."""
        data = b"".join(map(self._render, batches))
        self._file.write(data, self._end)
        self._end += len(data)

    async def copy(self, batch: Batch, source: Path) -> None:
        """See `Output`."""
        del batch
        self._end += await in_thread(self._file.copy, source, self._end)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class KeptFile:
    """A file whose length is stored in the Inbox's transactions, so that it contains each message
    exactly once.
    """

    def __init__(self, path: Path, render: Renderer, inbox: Inbox, inbox_path: Path) -> None:
        """Cut off what a killed run has left beyond the stored length.

        Raises `StoreError` if another run writes to the file, or if it is shorter than the stored
        length.
        """
        self._file = _LockedFile(path)
        self._render = render
        self._inbox = inbox
        self._key = str(path.resolve())
        try:
            self._length = self._recall(inbox_path)
            if self._file.size < self._length:
                raise StoreError(
                    f"{path} has {self._file.size} bytes, but {self._length} were received into "
                    "it: another program changed it. Restore it, or receive into another file"
                )
            self._file.cut(self._length)
        except BaseException:
            self._file.close()
            raise

    def write(self, batches: Sequence[Batch]) -> None:
        """Returns once both the bytes and the Inbox's record of them are on the disk.

        Messages that another receiver with the same Inbox has handled meanwhile are left out.
        """
        self._commit(batches, self._write)

    def _write(self, batches: Sequence[Batch]) -> int:
        data = b"".join(map(self._render, batches))
        self._file.write(data, self._length)
        return len(data)

    async def copy(self, batch: Batch, source: Path) -> None:
        """See `Output`. Other processes can use the Inbox while the file is copied."""
        size = await in_thread(self._file.copy, source, self._length)
        self._commit([batch], lambda _: size)
        self._file.cut(self._length)  # if another receiver has handled it meanwhile

    def _commit(self, batches: Sequence[Batch], write: Callable[[Sequence[Batch]], int]) -> None:
        """Note that the batches are done and how many bytes `write` has written, together."""
        database: sqlite3.Connection | None = None
        try:
            with self._inbox.transaction(*batches) as database:
                database.execute(
                    "UPDATE ciphermq_files SET length = length + ? WHERE path = ?",
                    (write(batches), self._key),
                )
        except AlreadyDone:
            pass
        finally:
            # The commit may have succeeded or not, and the Inbox stores the length that counts.
            if database is not None:
                self._length = self._known(database)
                self._file.cut(self._length)

    def close(self) -> None:
        """Close the file, but not the Inbox."""
        self._file.close()

    def _recall(self, inbox_path: Path) -> int:
        """The length of the file at the last run's commit; in the first run its present length."""
        try:
            with (
                contextlib.closing(
                    sqlite3.connect(inbox_path, isolation_level=None, timeout=limits.STORE_TIMEOUT)
                ) as database,
            ):
                database.execute("PRAGMA synchronous = FULL")
                database.execute(_CREATE)
                database.execute(
                    "INSERT OR IGNORE INTO ciphermq_files VALUES (?, ?)",
                    (self._key, self._file.size),
                )
                return self._known(database)
        except sqlite3.Error as error:
            raise StoreError(f"{inbox_path}: the Inbox can't be used: {error}") from error

    def _known(self, database: sqlite3.Connection) -> int:
        query = "SELECT length FROM ciphermq_files WHERE path = ?"
        try:
            (length,) = database.execute(query, (self._key,)).fetchone()
        except sqlite3.Error as error:
            raise StoreError(f"the length of {self._key} can't be read: {error}") from error
        return int(length)


def sync_file(path: Path) -> None:
    """Wait until a file is on the disk."""
    with path.open("rb") as file:
        system.sync(file.fileno())


class _LockedFile:
    """A file that only one process writes to at a time."""

    def __init__(self, path: Path) -> None:
        self._path = path
        new = not path.exists()
        # The file is private, because its messages were sealed on the way here.
        try:
            self._fd = disk.claim(path)
        except BlockingIOError:
            raise StoreError(
                f"{path} is being written to by another `ciphermq receive`: end that one, or "
                "receive into another file"
            ) from None
        if new:
            disk.sync_directory(path.absolute().parent)

    @property
    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def write(self, data: bytes, at: int) -> None:
        """Write all of `data` and sync it."""
        view = memoryview(data)
        try:
            while view:
                written = os.pwrite(self._fd, view, at)
                at += written
                view = view[written:]
            system.sync_data(self._fd)
        except OSError as error:
            raise StoreError(f"{self._path} can't be written: {error.strerror}") from error

    def copy(self, source: Path, at: int) -> int:
        """Write all bytes of another file and sync them; return how many."""
        begin = at
        try:
            with source.open("rb") as file:
                while data := file.read(limits.MIB):
                    view = memoryview(data)
                    while view:
                        written = os.pwrite(self._fd, view, at)
                        at, view = at + written, view[written:]
            system.sync_data(self._fd)
        except OSError as error:
            raise StoreError(f"{self._path} can't be written: {error.strerror}") from error
        return at - begin

    def cut(self, length: int) -> None:
        """Cut off what is beyond `length`."""
        if self.size > length:
            os.ftruncate(self._fd, length)

    def close(self) -> None:
        os.close(self._fd)
