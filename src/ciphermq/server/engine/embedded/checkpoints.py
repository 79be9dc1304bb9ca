"""Checkpoints on the disk: a start loads the last one, and replays only what came after it.

The file `checkpoint` refers to pages, which hold waiting batches in other files. All of these are
only a cache. If anything is wrong with the file or with one of its pages, the start ignores the
checkpoint, logs why, and reads the whole journal. Its format::

    8s "CMQCHKP1" | u32 crc of the rest | msgpack: position in the journal, state of the broker

A new checkpoint is written beside the old one, synced and renamed, after the pages were synced. So
a complete checkpoint remains, whenever the broker is killed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final
from zlib import crc32

import msgspec

from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import JournalError, Refused
from ciphermq.server.broker import Broker
from ciphermq.server.broker.checkpoint import Collector, SavedState
from ciphermq.server.broker.page_format import PageRef
from ciphermq.server.engine.embedded.page_files import PageFiles
from ciphermq.server.journal import Files, Journal
from ciphermq.server.journal.disk import write_all
from ciphermq.server.journal.marks import CHECKPOINT, Mark

_MAGIC: Final = b"CMQCHKP1"
_HEAD: Final = len(_MAGIC) + 4
_NAME: Final = CHECKPOINT
_NEW: Final = "checkpoint.tmp"
_STOP_FRACTION: Final = 8
"""A stopping broker makes a last checkpoint only if it has written at least an eighth of the usual
number of records since the previous one. For fewer records, a replay at the next start is as quick
as making the checkpoint.
"""
_START_FACTOR: Final = 16
"""If the broker's start had to replay a very long part of the journal, the broker makes a
checkpoint before it serves clients. "Very long" is this many times the usual number of records
between two checkpoints. The checkpoint adds about a twentieth to the time of such a start.
"""
_MAX_SPARSE_PAGES: Final = 32
"""Waiting batches are stored on disk in pages, many to a file. Each checkpoint moves at most this
many pages out of nearly empty files, so that those files can be deleted. Moving them takes a few
milliseconds.
"""

_log = get_logger("engine")


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """The content of the checkpoint file."""

    mark: Mark
    state: SavedState

    def refs(self) -> list[PageRef]:
        """Return the locations of all pages on disk that the checkpoint refers to."""
        pages = [page.ref for _, pages in self.state.pages for page in pages]
        return pages + [slice_.ref for slice_ in self.state.seen]


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Checkpoint).decode


class CheckpointFile:
    """The checkpoint file, in the same directory as the pages of waiting batches."""

    def __init__(self, files: Files, pages: PageFiles) -> None:
        self._files = files
        self._pages = pages
        self._directory = pages.directory

    def load(self) -> Checkpoint | str | None:
        """Return the checkpoint, or a text that says why it or its pages on disk are unusable.

        Returns None if there is no checkpoint.
        """
        directory = self._directory
        if directory.name not in self._files.names(directory.parent):
            return None
        try:
            if _NAME not in self._files.names(directory):
                return None
            fd = self._files.open(directory / _NAME, write=False)
            try:
                data = self._files.pread(fd, self._files.size(fd), 0)
            finally:
                self._files.close(fd)
        except OSError as error:
            return f"it can't be read ({error.strerror})"
        if data[: len(_MAGIC)] != _MAGIC:
            return "it is damaged, or another version wrote it"
        if crc32(data[_HEAD:]) != int.from_bytes(data[len(_MAGIC) : _HEAD], "big"):
            return "it fails its checksum"
        try:
            found = _decode(data[_HEAD:])
        except UNDECODABLE as error:
            return f"another version wrote it ({error})"
        return self._pages.check(found.refs()) or found

    def write(self, checkpoint: Checkpoint) -> None:
        """Replace the checkpoint durably. On failure, raise `OSError` and keep the old one."""
        files, directory = self._files, self._directory
        if directory.name not in files.names(directory.parent):
            files.make_directory(directory)
        self._pages.flush()
        if _NEW in files.names(directory):
            files.unlink(directory / _NEW)
        body = _encode(checkpoint)
        fd = files.open(directory / _NEW, create=True)
        try:
            write_all(files, fd, [_MAGIC, crc32(body).to_bytes(4, "big"), body], 0)
            files.sync(fd)
        except OSError:
            files.unlink(directory / _NEW)  # delete the partial file, because the disk may be full
            raise
        finally:
            files.close(fd)
        files.rename(directory / _NEW, directory / _NAME)
        files.sync_directory(directory)

    def delete(self) -> None:
        """Delete the checkpoint, because the page files that it refers to will be deleted."""
        directory = self._directory
        if directory.name in self._files.names(directory.parent):
            for name in sorted({_NAME, _NEW} & set(self._files.names(directory))):
                self._files.unlink(directory / name)
            self._files.sync_directory(directory)


class Checkpointer:
    """Makes a checkpoint from time to time while the broker runs, and when it stops."""

    def __init__(
        self,
        broker: Broker,
        journal: Journal,
        pages: PageFiles,
        file: CheckpointFile,
        *,
        every: int,
        synced: Callable[[], Awaitable[None]],
        last_lsn: Callable[[], int],
        since: int,
    ) -> None:
        """Create the checkpointer. `every` is the usual number of records between checkpoints."""
        self._broker = broker
        self._journal = journal
        self._pages = pages
        self._file = file
        self._every = every
        self._synced = synced
        self._last_lsn = last_lsn
        self.since = since
        """The number of the journal record at which the last checkpoint was made."""
        self._task: asyncio.Task[None] | None = None
        self._stopped = False
        self.made = 0
        """Checkpoints made since the broker's start."""

    async def begin(self) -> None:
        """Make a checkpoint before serving clients, if the start had to replay many records.

        A long replay writes all waiting batches to new pages on disk. The first checkpoint has to
        sync these pages, which would delay publishes for seconds if it came later. Also, if the
        broker is killed soon, the next start need not repeat the long replay.
        """
        if self._last_lsn() - self.since >= _START_FACTOR * self._every:
            await self._run()

    def consider(self) -> None:
        """Begin a checkpoint if enough was written since the last one."""
        if self._task is not None or self._stopped:
            return
        # A checkpoint saves each batch that is in memory, and saving a batch costs about as much as
        # replaying a record. So a checkpoint pays only when there are at least as many new records
        # as batches in memory.
        if self._last_lsn() - self.since >= max(self._every, len(self._broker.state.batches)):
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Finish a running checkpoint, and make a last one if that speeds up the next start."""
        self._stopped = True
        if self._task is not None:
            await asyncio.wait([self._task])
        if self._last_lsn() - self.since >= self._every // _STOP_FRACTION:
            await self._run()

    async def _run(self) -> None:
        try:
            await self._make()
        except JournalError, Refused:
            pass  # the journal has failed, and reports that itself
        except OSError as error:
            self.since = self._last_lsn()
            _log.warning(
                "no checkpoint could be made: the next start will take longer",
                reason=error.strerror,
            )
        finally:
            self._pages.forget_freed()
            self._task = None

    async def _make(self) -> None:
        state, lsn, before = self._broker.state, self._last_lsn(), self._journal.last_group
        if before is None or state.pager is None:
            return
        state.pager.gather(_MAX_SPARSE_PAGES)
        collector = Collector(state, self._broker.topology, state.pager, lsn)
        state.observe(collector)
        try:
            await self._synced()
            if (last := self._journal.last_group) is None or last.lsn < lsn:
                # The disk is full and has refused the last records. A checkpoint must not contain
                # state that the journal lacks, so make none now.
                self.since = lsn
                return
            for _ in collector.steps():
                if collector.failed:
                    return
                await asyncio.sleep(0)
        finally:
            state.observe(None)
        if collector.failed:
            return
        saved = collector.saved()

        def write() -> list[int]:
            checkpoint = Checkpoint(self._journal.mark(lsn, before), saved)
            self._file.write(checkpoint)
            return self._pages.clean(checkpoint.refs())

        self._pages.deleted(await asyncio.wrap_future(self._pages.submit(write)))
        self.since = lsn
        self.made += 1
        _log.debug("made a checkpoint", lsn=lsn, queues=len(saved.pages))
