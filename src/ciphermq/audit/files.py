"""Writes the files of an audit trail.

Several processes may write one trail, such as a proxy and its successor. Each process locks the
directory while it appends, and checks whether another process has written since its last append. If
entries were written but could not be synced, they are removed from the file again. Otherwise a
client could be sent the hash of an entry that a power failure later removes.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ciphermq._common import disk, limits, ownership, system
from ciphermq._common.clock import RetentionClock
from ciphermq._common.presence import exists
from ciphermq._common.process import forking
from ciphermq._common.telemetry import get_logger
from ciphermq.audit.entries import (
    AUDIT_LINE,
    FILE_NAME,
    FIRST_EVENT,
    NEXT_FILE_EVENT,
    REMOVED_EVENT,
    Entry,
    Event,
    TrailHead,
    file_name,
    hash_of,
    make_line,
)

AUDIT_FILE: Final = 16 * limits.MIB  # limit
"""Size at which the audit trail begins a new file. Such a file has some 60,000 entries, and reading
it at startup takes a fifth of a second.
"""

_log = get_logger("audit")


class _TrailEnd(NamedTuple):
    """The end of a trail: its newest file, and the number and hash of its last entry."""

    trail: str
    path: Path
    begun_ms: int
    """When the file was begun, in milliseconds since 1970."""
    size: int
    """The file's size in bytes."""
    number: int
    hash: str


class TrailFiles:
    """The trail's files in `directory`, which is created when it is missing."""

    def __init__(self, directory: Path, *, most_bytes: int, keep_days: float) -> None:
        self._directory = directory
        self._most_bytes, self._keep_days = most_bytes, keep_days
        self._end: _TrailEnd | None = None
        self._damage_events: list[Event] = []
        """Events that report damaged or missing entries, and that are not in the trail yet."""
        self._retention = RetentionClock()

    def append(self, events: Sequence[Event], now_ms: int = 0) -> TrailHead:
        """Append and sync `events`, and return the number and hash of the trail's last entry.

        If there is no trail yet, one is created. Its first entry has the time of the last event, or
        `now_ms` if `events` is empty. After an `OSError`, none of the events is in the trail.
        """
        now_ms = events[-1].time_ms if events else now_ms
        disk.make_data_directory(self._directory)
        with self._locked():
            end, self._end = self._end, None
            if end is None or not _still_ends_at(end):
                known = end
                end = self._find_end(now_ms)
                self._report_lost_entries(known, end, now_ms)
            damage = self._damage_events
            removed: list[Path] = []
            if end is None:
                # The process that created the directory may have died before syncing it.
                disk.sync_name(self._directory)
                trail = secrets.token_hex(16)
                begun = Event(now_ms, FIRST_EVENT, {"trail": trail})
                end = _TrailEnd(trail, self._directory / file_name(1), now_ms, 0, 0, "")
                events = [begun, *damage, *events]
            elif self._needs_new_file(end, now_ms):
                begun = Event(now_ms, NEXT_FILE_EVENT, {"trail": end.trail})
                removed, records = self._files_to_remove(end, now_ms)
                path = self._directory / file_name(end.number + 1)
                end = end._replace(path=path, begun_ms=now_ms, size=0)
                events = [begun, *damage, *records, *events]
            else:
                events = [*damage, *events]
            end = _write(end, events)
            self._end, self._damage_events = end, []
            # Delete the old files, but ignore errors. The new events are stored by now, so an error
            # would make the caller write them twice. A file that can't be deleted now is deleted
            # when the trail begins its next file.
            with suppress(OSError):
                for path in removed:
                    system.unlink(path, missing_ok=True)
        return TrailHead(end.trail, end.number, end.hash)

    def _report_lost_entries(
        self, known: _TrailEnd | None, found: _TrailEnd | None, now_ms: int
    ) -> None:
        """Check whether the trail has lost entries since this process last wrote, and report that.

        That happens when another program rotates, empties or removes the newest file. `known` is
        where the trail ended after our last write, and `found` is where it ends now.
        """
        if known is not None and (found is None or found.number < known.number):
            details = {"file": known.path.name, "last": known.number, "hash": known.hash}
            self._damage_events.append(Event(now_ms, "entries missing", details))
            _log.error(
                "another program has removed entries of the audit trail: exclude its directory "
                "from log rotation",
                file=str(known.path),
            )

    @contextmanager
    def _locked(self) -> Iterator[None]:
        descriptor = forking.open_lock(lambda: system.open_directory_lock(self._directory))
        try:
            system.flock(descriptor, system.LOCK_EX)
            yield
        finally:
            forking.close_lock(descriptor)

    def _needs_new_file(self, end: _TrailEnd, now_ms: int) -> bool:
        """Return whether to begin a new file, because the current one is too large or too old.

        Only whole files are removed. Without the age limit, a quiet trail would keep its entries
        for ever.
        """
        max_age_ms = max(1.0, self._keep_days / 12) * limits.DAY * 1000
        return end.size >= AUDIT_FILE or abs(now_ms - end.begun_ms) >= max_age_ms

    def _files_to_remove(self, end: _TrailEnd, now_ms: int) -> tuple[list[Path], list[Event]]:
        """Return the files that exceed the size or age limit, and an event for their removal."""
        files = files_in(self._directory)
        states = [path.stat() for _, path in files]
        total = sum(state.st_size for state in states)
        # If the system's clock jumped ahead, every file would look old enough to remove. So use the
        # earlier of `now_ms` and a `RetentionClock`, which doesn't follow such a jump.
        oldest = min(now_ms, self._retention()) / 1000 - self._keep_days * limits.DAY
        count = 0
        for state in states:
            if total <= self._most_bytes and state.st_mtime >= oldest:
                break
            total -= state.st_size
            count += 1
        if not count:
            return [], []
        last, last_hash = end.number, end.hash
        if count < len(files):
            first = next(read_lines(files[count][1])).entry
            if first is None:
                # The first entry of the oldest file that would remain is damaged. So remove no
                # file, and leave all the evidence for whoever verifies the trail.
                return [], []
            last, last_hash = first.number - 1, first.previous
        record = Event(now_ms, REMOVED_EVENT, {"last": last, "hash": last_hash})
        return [path for _, path in files[:count]], [record]

    def _find_end(self, now_ms: int) -> _TrailEnd | None:
        """Find the trail's last valid entry on the disk. Return None if there is no valid entry.

        A crash or another program may have left bytes after that entry. These bytes are moved to a
        separate file, and an event reports that. If they are only an incomplete line, they are
        dropped without a report.
        """
        for first, path in reversed(files_in(self._directory)):
            end, chain = None, Chain(first - 1, None)
            for read in read_lines(path):
                if chain.follow(read) or read.entry is None:
                    break
                if end is None:
                    if not read.entry.trail:
                        break
                    end = _TrailEnd(read.entry.trail, path, _to_ms(read.entry.time), 0, 0, "")
                end = end._replace(size=read.end, number=chain.number, hash=chain.hash or "")
            self._damage_events[:0] = _cut(path, 0 if end is None else end.size, now_ms)
            if end is not None:
                return end
        return None


def _still_ends_at(end: _TrailEnd) -> bool:
    """Return whether the trail still ends at `end`, because no other process has appended."""
    try:
        size = end.path.stat().st_size
    except FileNotFoundError:
        return False
    return size == end.size and not exists(end.path.with_name(file_name(end.number + 1)))


def _write(end: _TrailEnd, events: Sequence[Event]) -> _TrailEnd:
    lines, number, last = [], end.number, end.hash
    for event in events:
        number += 1
        line = make_line(number, event.time_ms, last, event.event, event.details)
        last = hash_of(line)
        lines.append(line)
    data = memoryview(b"\n".join((*lines, b"")))
    size = end.size + len(data)
    descriptor = ownership.open_file(end.path, os.O_WRONLY | os.O_APPEND, 0o600)
    try:
        if not end.size:
            disk.sync_directory(end.path.parent)
        while data:
            data = data[os.write(descriptor, data) :]
        system.sync_data(descriptor)
    except OSError:
        with suppress(OSError):
            os.ftruncate(descriptor, end.size)
        raise
    finally:
        os.close(descriptor)
    return end._replace(size=size, number=number, hash=last)


def _cut(path: Path, size: int, now_ms: int) -> tuple[Event, ...]:
    """Truncate a file to `size` bytes, which is the end of its last valid entry.

    If the removed bytes are more than an incomplete entry, they are saved in a separate file, and
    an event that reports this is returned.
    """
    with path.open("r+b") as file:
        file.seek(size)
        rest = file.read()
        # If the bytes that we cut off look like a single unfinished entry, drop them without a
        # report. An unfinished entry has no line feed, and begins with "{", or with zeros after a
        # power cut.
        if b"\n" not in rest and rest[:1] in b"{\0":
            records: tuple[Event, ...] = ()
        else:
            aside = path.with_name(f"{path.name}.{size}.cut")
            disk.write_file(aside, rest, replace=True)
            details = {"bytes": len(rest), "file": aside.name}
            records = (Event(now_ms, "damaged end put aside", details),)
        file.truncate(size)
    if not size:
        system.unlink(path)
    return records


def _to_ms(time: str) -> int:
    try:
        return int(datetime.fromisoformat(time).timestamp() * 1000)
    except ValueError:
        return 0


_decode: Final = msgspec.json.Decoder(Entry).decode


class Read(NamedTuple):
    """One line of an audit trail's file."""

    line: bytes
    """The line's bytes, without the line feed."""
    end: int
    """The offset at which the next line begins."""
    entry: Entry | None
    """The decoded entry, or None if the line is incomplete or is not an entry."""
    torn: bool = False
    """Whether the file ends within this line."""


def files_in(directory: Path) -> list[tuple[int, Path]]:
    """Return the trail's files in order, each with the number in its name."""
    found = [
        (int(match[1]), path)
        for path in directory.iterdir()
        if (match := FILE_NAME.fullmatch(path.name))
    ]
    return sorted(found)


def read_lines(path: Path) -> Iterator[Read]:
    """Read every line of a file, valid or not. Raises `OSError` if the file can't be read."""
    end = 0
    with system.open_to_read(path) as file:
        while line := file.readline(2 * AUDIT_LINE):
            end += len(line)
            whole = line.removesuffix(b"\n")
            if whole != line:
                yield Read(whole, end, parse(whole))
            else:
                yield Read(line, end, None, torn=len(line) < 2 * AUDIT_LINE)


def parse(line: bytes) -> Entry | None:
    """Decode the entry in a line, or return None if the line is not an entry."""
    try:
        return _decode(line)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


class Chain:
    """Checks that each entry has the next number, and contains the hash of the previous entry."""

    def __init__(self, number: int = 0, last_hash: str | None = "") -> None:
        """Start checking after the entry with this number and hash.

        Pass None as `last_hash` if that hash is unknown. The next entry is then accepted whatever
        hash it gives for its predecessor.
        """
        self.number, self.hash = number, last_hash

    def follow(self, read: Read) -> str:
        """Check the next line, and return a description of its fault, or "" if it has none."""
        entry = read.entry
        if entry is None:
            return f"entry {self.number} is followed by a line that is no entry"
        before, self.number = self.number, entry.number
        expected, self.hash = self.hash, hash_of(read.line)
        if entry.number != before + 1:
            return f"entry {before} is followed by entry {entry.number}"
        if expected is not None and entry.previous != expected:
            return f"entry {entry.number} does not follow from entry {before}: one was changed"
        return ""
