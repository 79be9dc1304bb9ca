"""Inspects a log without opening it for writing: its contents, and whether they are undamaged."""

from __future__ import annotations

import contextlib
import resource
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from ciphermq import limits
from ciphermq.errors import JournalDamaged, JournalError
from ciphermq.server.journal.bounds import BoundsFile
from ciphermq.server.journal.disk import Files, OsFiles, write_all
from ciphermq.server.journal.recovery import damaged
from ciphermq.server.journal.scan import Gap, ScannedGroup, walk
from ciphermq.server.journal.segments import list_segments, segment_path

Progress = Callable[[int, int], None]
"""Called now and then during long work, with ``(bytes done, bytes in all)``."""


class Problem(msgspec.Struct, frozen=True):
    """A place where the log is damaged."""

    path: Path
    offset: int
    size: int
    """Bytes that are lost, as far as is known."""
    reason: str
    lsn: int = 0
    """The record whose payload is damaged; 0 if the damage is elsewhere."""

    def describe(self) -> str:
        """Describe the problem in one line."""
        if not self.offset and not self.size:
            return f"{self.path}: {self.reason}"
        return f"{self.path}: at offset {self.offset}, {self.size} bytes: {self.reason}"


class JournalCheck(msgspec.Struct, frozen=True):
    """What `verify` found."""

    segments: int
    groups: int
    records: int
    payloads: int
    size: int
    problems: list[Problem]
    """Empty if the log is undamaged."""
    torn: Problem | None
    """A torn end, after a crash or while a broker writes. It is no damage; a start cuts it off."""


class SegmentStats(msgspec.Struct):
    """Statistics of one segment."""

    segment: int
    size: int
    groups: int = 0
    records: int = 0
    payload_bytes: int = 0
    first_lsn: int = 0
    last_lsn: int = 0


def verify(
    directory: Path, *, progress: Progress | None = None, files: Files | None = None
) -> JournalCheck:
    """Read the whole log, with payloads, and list all damage. Changes nothing.

    May be used on a running broker's directory. Raises `JournalError` if there is no log.
    """
    files = OsFiles() if files is None else files
    total, segments = extent(files, directory)
    before, listed = BoundsFile(files, directory), list_segments(files, directory)
    end: ScannedGroup | None = None
    gaps: list[Gap] = []
    problems: list[Problem] = []
    groups = records = payloads = done = 0
    for scan, group in walk(files, directory, gaps.append, shrinking=True):
        end = group
        groups += 1
        records += len(group.records)
        payloads += sum(1 for record in group.records if record[3] is not None)
        for lsn, location in scan.bad_payloads(group):
            reason = f"the payload of record {lsn} fails its checksum"
            problems.append(Problem(scan.path, location.offset, location.length, reason, lsn))
        done += group.end - group.start
        if progress is not None:
            progress(min(done, total), total)
    after = BoundsFile(files, directory)
    gaps += after.missing_at_start(listed, end)
    # A running broker may have dropped all that was listed, before it was read.
    overtaken = after.bounds is not None and bool(listed) and after.bounds.first > listed[0]
    if not (overtaken and after.bounds != before.bounds):
        lost = before.missing_at_end(listed, end)
        gaps = [gap._replace(followed=gap.followed or bool(lost)) for gap in gaps] + lost
    torn: Problem | None = None
    for gap in gaps:
        problem = Problem(gap.path, gap.start, gap.end - gap.start, gap.reason)
        if gap.followed:
            problems.append(problem)
        else:
            torn = problem
    problems.sort(key=lambda problem: (problem.path, problem.offset))
    return JournalCheck(
        segments=segments,
        groups=groups,
        records=records,
        payloads=payloads,
        size=total,
        problems=problems,
        torn=torn,
    )


def stats(directory: Path, *, files: Files | None = None) -> list[SegmentStats]:
    """Return statistics of each segment, oldest first, without reading payloads.

    Damaged places are left out. May be used on a running broker's directory. Raises `JournalError`
    if there is no log.
    """
    files = OsFiles() if files is None else files
    extent(files, directory)
    rows: dict[int, SegmentStats] = {}
    for scan, group in walk(files, directory, lambda _gap: None, shrinking=True):
        row = rows.setdefault(scan.segment, SegmentStats(scan.segment, scan.size))
        row.groups += 1
        row.records += len(group.records)
        row.payload_bytes += sum(place.length for *_, place in group.records if place is not None)
        row.first_lsn = row.first_lsn or group.records[0][0]
        row.last_lsn = group.records[-1][0]
    return list(rows.values())


def has_log(files: Files, directory: Path) -> bool:
    """Whether a directory has segments, or bounds by which it should have some."""
    try:
        if list_segments(files, directory):
            return True
    except FileNotFoundError:
        return False
    found = BoundsFile(files, directory)
    return found.damaged or (found.bounds is not None and found.bounds.last > 0)


def extent(files: Files, directory: Path) -> tuple[int, int]:
    """Return the bytes and number of all segments, or raise `JournalError` if there is no log."""
    try:
        found = has_log(files, directory)
        segments = list_segments(files, directory) if found else []
    except OSError as error:
        raise JournalError(f"{directory}: can't be read ({error.strerror})") from error
    if not found:
        raise JournalError(
            f"{directory} holds no journal (no file segment-…). Give the directory that the "
            "broker's configuration names under [storage]"
        )
    total = 0
    for segment in segments:
        with contextlib.suppress(FileNotFoundError):  # a running broker has just dropped it
            fd = files.open(segment_path(directory, segment), write=False)
            total += files.size(fd)
            files.close(fd)
    return total, len(segments)


# Copies a log while a broker writes to it.
#
# The beginning of a log is a valid log too, so the copy need not show a single instant. All
# segments are opened first, since one that is dropped afterwards can still be read, and then
# copied, oldest first. The copy holds what the broker adds meanwhile up to some point. A group that
# was only half written is cut off, and a segment that was just being made is left out.


_CHUNK: Final = 4 * limits.MIB
_TRIES: Final = 10
"""How often a segment may vanish between being listed and being opened."""
_SPARE_DESCRIPTORS: Final = 64


class BackedUp(msgspec.Struct, frozen=True):
    """What a copy holds."""

    segments: int
    groups: int
    records: int
    size: int
    last_lsn: int


def copy(directory: Path, target: Path, *, progress: Progress | None = None) -> BackedUp:
    """Copy the log in `directory` to `target` (created if missing), durably, and check the copy.

    Payloads are not checked: `verify` does that. Raises `JournalError` if there is no log, if
    `target` has one already, or if it can't be written; `JournalDamaged` if the log is damaged.
    """
    files = OsFiles()
    total, _ = extent(files, directory)
    try:
        files.make_directory(target)
        if list_segments(files, target):
            raise JournalError(f"{target} holds a journal already: give an empty directory")
        before = BoundsFile(files, directory)
        with _opened(files, directory) as sources:
            done = 0
            for segment, fd in sources.items():
                for size in _copy_file(files, fd, segment_path(target, segment)):
                    done += size
                    if progress is not None:
                        progress(min(done, total), total)
            files.sync_directory(target)
            copied, end = _check(files, directory, target, sources)
        after, segments = BoundsFile(files, directory), list(sources)
        if gaps := after.missing_at_start(segments, end) + before.missing_at_end(segments, end):
            raise damaged(directory, gaps[0])
        if after.bounds is not None:
            BoundsFile(files, target).write_as_found(end, journal=after.bounds.journal)
    except OSError as error:
        where = error.filename or target
        raise JournalError(f"{where}: the copy failed ({error.strerror or error})") from error
    return copied


@contextlib.contextmanager
def _opened(files: OsFiles, directory: Path) -> Iterator[dict[int, int]]:
    """Open all segments at the same time, oldest first."""
    for _ in range(_TRIES):
        with contextlib.ExitStack() as stack:
            segments = list_segments(files, directory)
            _allow_descriptors(len(segments))
            sources: dict[int, int] = {}
            try:
                for segment in segments:
                    fd = files.open(segment_path(directory, segment), write=False)
                    stack.callback(files.close, fd)
                    sources[segment] = fd
            except FileNotFoundError:
                continue  # the segment was just dropped; a newer one holds its live records
            yield sources
            return
    raise JournalError(f"{directory}: segments are dropped faster than they can be opened")


def _allow_descriptors(count: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    need = count + len(list(Path("/dev/fd").iterdir())) + _SPARE_DESCRIPTORS
    if soft != resource.RLIM_INFINITY and soft < need:
        most = need if hard == resource.RLIM_INFINITY else min(need, hard)
        # macOS has a lower limit than it reports. Opening a segment then fails, and says why.
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


def _copy_file(files: OsFiles, source: int, path: Path) -> Iterator[int]:
    target = files.open(path, create=True)
    try:
        at = 0
        while data := files.pread(source, _CHUNK, at):
            write_all(files, target, [data], at)
            at += len(data)
            yield len(data)
        files.sync(target)
    finally:
        files.close(target)


def _check(
    files: OsFiles, directory: Path, target: Path, sources: dict[int, int]
) -> tuple[BackedUp, ScannedGroup | None]:
    """Read the copy as a start of the broker would, and cut off a half-written group.

    Returns what it holds, and its last group.
    """
    try:
        copied, end, torn = _walk(files, directory, target)
    except JournalDamaged:
        # On a full disk the broker removes a half-written group and writes another in its place, so
        # a copy of the last segment may hold parts of both. A second copy is consistent.
        last = max(sources)
        files.unlink(segment_path(target, last))
        for _ in _copy_file(files, sources[last], segment_path(target, last)):
            pass
        files.sync_directory(target)
        copied, end, torn = _walk(files, directory, target)
    last = end.segment if end else 0
    for segment in sources:
        if segment > last:  # the broker was just making it: it holds no group
            files.unlink(segment_path(target, segment))
            files.sync_directory(target)
    if torn is not None and torn.path == segment_path(target, last):
        fd = files.open(torn.path)
        try:
            files.truncate(fd, torn.start)
            files.sync(fd)
        finally:
            files.close(fd)
    size, segments = extent(files, target) if copied.groups else (0, 0)
    return msgspec.structs.replace(copied, size=size, segments=segments), end


def _walk(
    files: OsFiles, directory: Path, target: Path
) -> tuple[BackedUp, ScannedGroup | None, Gap | None]:
    torn: Gap | None = None

    def on_gap(gap: Gap) -> None:
        nonlocal torn
        if gap.followed:  # the copy is as damaged as its source, so name the source
            raise damaged(directory, gap._replace(path=directory / gap.path.name))
        torn = gap

    end: ScannedGroup | None = None
    groups = records = 0
    for _, end in walk(files, target, on_gap):
        groups += 1
        records += len(end.records)
    last_lsn = end.records[-1][0] if end else 0
    return (
        BackedUp(segments=0, groups=groups, records=records, size=0, last_lsn=last_lsn),
        end,
        torn,
    )
