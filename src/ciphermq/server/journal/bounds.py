"""The bounds of a log: a record of which segments the log begins and ends with.

Segments are numbered, so a segment that is missing in the middle leaves a gap. But a segment that
is missing at either end leaves a log that looks whole. The file ``bounds`` reveals that loss. Its
format is big-endian::

    file = slot at 0 | slot at 512          the valid slot of the higher generation counts
    slot = 8s "CMQBNDS1" | u64 generation | 16s journal id | u64 first segment | u64 last segment
           | 8s marker of the last segment | u64 sequence | u8 closed | u32 crc of all before

The file never claims more than the log would contain if the broker crashed at that moment:

- `last` rises after a segment's first group of records is synced, and before it is confirmed.
- `sequence` names only a synced group. It follows the log's end within `RECORD_EVERY` seconds.
- `first` rises before the former first segment is deleted.
- A change overwrites the older slot in place. So a torn write leaves the newer slot intact, and a
  change needs no free space on a full disk.

Brokers of 2.0.0b1 and older ignore the file, and go on appending and compacting. If a log reaches
further than its bounds say, such a broker has used it, and the bounds are recreated.
"""

from __future__ import annotations

import contextlib
import os
import struct
from pathlib import Path
from typing import Final, NamedTuple

from ciphermq.server.journal.checksum import crc32
from ciphermq.server.journal.disk import Files, write_all
from ciphermq.server.journal.format import BLOCK_SIZE, BadBytes
from ciphermq.server.journal.scan import Gap, ScannedGroup, SegmentScan
from ciphermq.server.journal.segments import list_segments, segment_path

NAME: Final = "bounds"
_NEW: Final = "bounds.tmp"
_MAGIC: Final = b"CMQBNDS1"
_SLOT: Final = struct.Struct(">8sQ16sQQ8sQ?")
_SLOT_SIZE: Final = 512
FILE_SIZE: Final = 2 * _SLOT_SIZE
RECORD_EVERY: Final = 1.0
"""Seconds between two calls of `Journal.probe`, which records the end of a growing log."""


class Bounds(NamedTuple):
    """The first and last segment that a log must have, so that missing ones are noticed.

    All numbers are 0 in a log without records.
    """

    journal: bytes
    """The journal's random id, which doesn't change with compactions, repairs and backups."""
    first: int = 0
    last: int = 0
    marker: bytes = bytes(8)
    """The random bytes that begin each group of records in the last segment. They tell that segment
    apart from a segment with the same number in another log.
    """
    sequence: int = 0
    """The sequence number of a group of records that is known to be synced in the last segment. The
    log must reach at least that far.
    """
    closed: bool = False
    """Whether the log was closed properly. If so, `sequence` is the number of the log's very last
    group of records.
    """

    def outgrown(self, end: ScannedGroup | None) -> bool:
        """Whether an older broker has appended to the log since these bounds were recorded.

        `end` is the log's last good group of records. Brokers of 2.0.0b1 and older don't update the
        file ``bounds``, so the log then reaches further than the file says.
        """
        if end is None or end.segment < self.last:
            return False
        if self.closed:
            return end.segment > self.last or end.sequence > self.sequence
        # The log was not closed properly. Even a current broker can leave the log one group of
        # records beyond the recorded bounds: it writes a new segment's first group, and may crash
        # before it updates the file ``bounds``. So only a log that reaches further than that group
        # shows that an older broker has run.
        return (end.segment, end.start) > (self.last + 1, BLOCK_SIZE)


class BoundsFile:
    """The file that records which segments a log begins and ends with (the log's bounds)."""

    def __init__(self, files: Files, directory: Path) -> None:
        """Read the file, if there is one."""
        self._files = files
        self._directory = directory
        self._generation = 0
        self.path = directory / NAME
        self.bounds: Bounds | None = None
        """The bounds, or None if the file is missing or damaged."""
        self.damaged = False
        try:
            fd = files.open(self.path, write=False)
        except FileNotFoundError:
            return
        try:
            data = files.pread(fd, FILE_SIZE, 0)
        finally:
            files.close(fd)
        slots = [slot for at in (0, _SLOT_SIZE) if (slot := _decode(data[at:]))]
        if slots:
            self._generation, self.bounds = max(slots)
        self.damaged = not slots

    @property
    def journal_id(self) -> str:
        """The journal's id in hex, or an empty string if the file is missing or damaged."""
        return "" if self.bounds is None else self.bounds.journal.hex()

    @property
    def synced(self) -> int:
        """The sequence number up to which the groups are known to be synced, or 0."""
        return 0 if self.bounds is None else self.bounds.sequence

    def current(self) -> Bounds:
        """Return the log's recorded extent, or a new, empty log's if none is recorded."""
        return self.bounds or Bounds(os.urandom(16))

    def write(self, bounds: Bounds) -> None:
        """Replace the bounds, durably.

        After an `OSError` the file contains either the old or the new bounds.
        """
        generation = self._generation + 1
        slot = _SLOT.pack(_MAGIC, generation, *bounds)
        slot = (slot + crc32(slot).to_bytes(4, "big")).ljust(_SLOT_SIZE, b"\0")
        if self.bounds is None or not self._overwrite(slot, generation % 2 * _SLOT_SIZE):
            new = self._directory / _NEW
            if _NEW in self._files.names(self._directory):
                self._files.unlink(new)
            self._put(new, slot + slot, 0, create=True)
            self._files.rename(new, self.path)
            self._files.sync_directory(self._directory)
        self._generation, self.bounds, self.damaged = generation, bounds, False

    def _overwrite(self, slot: bytes, offset: int) -> bool:
        """Write one slot in place; return False if the file was deleted."""
        try:
            self._put(self.path, slot, offset, create=False)
        except FileNotFoundError:
            return False
        return True

    def _put(self, path: Path, data: bytes, offset: int, *, create: bool) -> None:
        fd = self._files.open(path, create=create)
        try:
            write_all(self._files, fd, [data], offset)
            self._files.sync(fd)
        finally:
            self._files.close(fd)

    def write_as_found(self, end: ScannedGroup | None, *, journal: bytes | None = None) -> None:
        """Record the segments that now exist as the log's bounds. The log must not be open.

        `end` is the log's last group of records, or None if the log has no records.
        """
        bounds = Bounds(journal or self.current().journal, closed=True)
        if end is not None:
            bounds = bounds._replace(
                first=list_segments(self._files, self._directory)[0],
                last=end.segment,
                marker=self._marker(end.segment) or bounds.marker,
                sequence=end.sequence,
            )
        self.write(bounds)

    def missing_at_start(self, segments: list[int], end: ScannedGroup | None) -> list[Gap]:
        """Return the segments that should come before `segments`, but are missing.

        `end` is the log's last good group of records. If a broker is running, the caller must read
        `segments` and `end` first, and only then create this object, which reads the file
        ``bounds``.
        """
        if self.damaged:
            reason = "the file is damaged, so nothing shows whether segments are missing"
            return [Gap(self.path, 0, 0, reason, followed=True)]
        bounds = self.bounds
        if bounds is None or not bounds.first or not segments or bounds.outgrown(end):
            return []
        gaps = self._missing(bounds.first, min(segments[0] - 1, bounds.last))
        # The missing segments may not be lost: a broker of an older release deletes compacted
        # segments without updating the file ``bounds``. `outgrown` notices such a broker only if it
        # began a new segment, or wrote anything after an orderly stop. So the error mentions this
        # possibility.
        older = " (nothing is lost if an older CipherMQ has run here since, and compacted it)"
        return [gap._replace(reason=gap.reason + older) for gap in gaps]

    def missing_at_end(self, segments: list[int], end: ScannedGroup | None) -> list[Gap]:
        """Return what is missing after `end`, the last good group of records in `segments`.

        If a broker is running, this object must have been created before `segments` and `end` were
        read.
        """
        bounds = self.bounds
        if bounds is None or not bounds.last:
            if end is None and segments and segments[0] != 1:
                return [self._gap(segments[0], 0, "all of it is lost")]
            return []
        if not segments or segments[-1] < bounds.last:
            return self._missing(segments[-1] + 1 if segments else bounds.first, bounds.last)
        if end is None or end.segment < bounds.last:
            return [self._gap(bounds.last, 0, "all of it is lost")]
        if self._marker(bounds.last) not in (None, bounds.marker):
            return [self._gap(bounds.last, 0, "the segment belongs to another journal")]
        if end.segment == bounds.last and end.sequence < bounds.sequence:
            reason = f"groups {end.sequence + 1} to {bounds.sequence} were confirmed and are lost"
            return [self._gap(bounds.last, end.end, reason)]
        return []

    def _marker(self, segment: int) -> bytes | None:
        with (
            contextlib.suppress(FileNotFoundError, BadBytes),
            SegmentScan(self._files, self._directory, segment) as scan,
        ):
            scan.read_header()
            return scan.header.marker
        return None

    def _missing(self, first: int, last: int) -> list[Gap]:
        if first > last:
            return []
        more = f", and so are all up to {segment_path(self._directory, last).name}"
        return [self._gap(first, 0, f"the segment is missing{more if last > first else ''}")]

    def _gap(self, segment: int, offset: int, reason: str) -> Gap:
        return Gap(segment_path(self._directory, segment), offset, offset, reason, followed=True)


def _decode(data: bytes) -> tuple[int, Bounds] | None:
    """Decode one of the two copies in the file ``bounds``; return its counter and content.

    Returns None if that copy is invalid.
    """
    body, crc = data[: _SLOT.size], data[_SLOT.size : _SLOT.size + 4]
    if not body.startswith(_MAGIC) or crc != crc32(body).to_bytes(4, "big"):
        return None
    _, generation, *members = _SLOT.unpack(body)
    return generation, Bounds(*members)
