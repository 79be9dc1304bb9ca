"""Marks: places in the log from which a start can resume, without reading the earlier records.

The caller that makes a mark also saves the state that results from all records up to the mark. A
start may use the mark only if the log before it hasn't changed since. Reading that part again would
take as long as a replay, so the closed segments are checked by their inode, size and ctime. The
last segment still grows, so some of its bytes are compared instead. If anything differs, as after a
restored backup or a repair, the start replays the whole log, which also finds any damage.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq.server.journal.checksum import crc32
from ciphermq.server.journal.disk import Files
from ciphermq.server.journal.format import BLOCK_SIZE, GROUP_SIZE, RECORD_SIZE, BadBytes, first_lsn
from ciphermq.server.journal.scan import SegmentScan
from ciphermq.server.journal.segments import ClosedSegment, list_segments, segment_path

CACHE: Final = "index"
"""The log's subdirectory for the checkpoint and the pages of waiting batches. Everything in it can
be rebuilt from the log.
"""
CHECKPOINT: Final = "checkpoint"
"""The name of the file in the directory `CACHE` that holds the last checkpoint."""
_TAIL: Final = 1 * limits.MIB
"""Before a start resumes from a checkpoint, it compares a checksum of this many bytes of the log,
to check that the log is still the same one. That is enough to include a batch, whose id is unique.
"""


class WrittenGroup(NamedTuple):
    """A group of records that were written and synced together."""

    segment: int
    start: int
    """The offset in the segment's file at which this group of records begins."""
    sequence: int
    lsn: int
    """The number of the last record in this group of records."""


class StampedSegment(NamedTuple):
    """A segment that is no longer written, with the inode, size and ctime of its file."""

    segment: ClosedSegment
    stamp: tuple[int, ...]


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """A position in the log, from which a start can resume without reading earlier records."""

    lsn: int
    """The number of the last record before this position."""
    first: int
    """The first segment that a start must read when it resumes from this position. The segment also
    contains records from before the position.
    """
    proof: WrittenGroup
    """A group of records whose last record has the number `lsn` or a higher one. Finding that group
    proves that the log reaches this position.
    """
    tail: int
    """A checksum of the bytes that precede the end of the group `proof`. It shows that the log is
    still the same one. Record numbers can't show that, because a log that was continued from a
    restored backup may have different records with the same numbers.
    """
    closed: list[StampedSegment]
    """All segments before `first`."""


def make_mark(
    files: Files,
    directory: Path,
    lsn: int,
    first: int,
    proof: WrittenGroup,
    closed: Iterable[ClosedSegment],
) -> Mark:
    """Return a position after the record `lsn`, from which a later start can resume.

    Any of the `closed` segments that were deleted meanwhile are left out.
    """
    stamped = []
    for segment in closed:
        try:
            stamp = files.stamp(segment_path(directory, segment.segment))
        except FileNotFoundError:
            continue
        stamped.append(StampedSegment(segment, stamp))
    with SegmentScan(files, directory, proof.segment) as scan:
        scan.read_header()
        tail = _checksum(files, scan, scan.group(proof.start).end)
    return Mark(lsn, first, proof, tail, stamped)


def _checksum(files: Files, scan: SegmentScan, end: int) -> int:
    """Return a checksum of the last bytes before `end`."""
    begin = max(0, end - _TAIL)
    return crc32(files.pread(scan.fd, end - begin, begin))


def misfit(files: Files, directory: Path, mark: Mark) -> str | None:
    """Return why a start can't resume from the position `mark` in this log, or None if it can."""
    known = {each.segment.segment: each.stamp for each in mark.closed}
    there = list_segments(files, directory)
    if not there or there != list(range(there[0], there[-1] + 1)):
        return "segments are missing"
    if not there[0] <= mark.first <= there[-1]:
        return f"segment {mark.first} is not there"
    for segment in there:
        path = segment_path(directory, segment)
        if segment < mark.first and files.stamp(path) != known.get(segment):
            return f"{path.name} was changed or replaced"
    if mark.proof.segment not in there:
        return f"segment {mark.proof.segment} is not there"
    with SegmentScan(files, directory, mark.proof.segment) as scan:
        if not BLOCK_SIZE <= mark.proof.start <= scan.size:
            return f"{scan.path.name} has no group at offset {mark.proof.start}"
        try:
            scan.read_header()
            group = scan.group(mark.proof.start)
        except BadBytes as bad:
            return f"{scan.path.name}, at offset {mark.proof.start}: {bad.reason}"
        if (group.sequence, group.records[-1][0]) != (mark.proof.sequence, mark.proof.lsn):
            return f"{scan.path.name} has another group at offset {mark.proof.start}"
        if _checksum(files, scan, group.end) != mark.tail:
            return f"{scan.path.name} has other bytes before offset {group.end}"
    return None


def beginnings(files: Files, directory: Path, lsn: int) -> list[int]:
    """Return the number of each segment's first record, leaving out numbers above `lsn`.

    For speed, only that one record is read from each segment, and not its whole group of records.
    There may be thousands of segments, and a group can have thousands of records.
    """
    found: list[int] = []
    for segment in list_segments(files, directory):
        with SegmentScan(files, directory, segment) as scan, contextlib.suppress(BadBytes):
            scan.read_header()
            data = files.pread(scan.fd, GROUP_SIZE + RECORD_SIZE, BLOCK_SIZE)
            first = first_lsn(data, scan.header, BLOCK_SIZE)
            if first <= lsn:
                found.append(first)
    return found
