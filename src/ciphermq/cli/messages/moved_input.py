"""Lets ``ciphermq send --outbox`` resume a file after it or its folder was renamed or moved.

The Outbox stores how far each input was sent (its position) under the input's absolute path, which
is all that older releases look for. An input without a position may have been sent under another
path. Equal content doesn't prove that, because two different exports may well begin with the same
lines. So a second table records the properties that survive a move:

- the path from the Outbox to the input, which stays when both move or are mounted elsewhere;
- the input's inode and its time of modification, for an input that moves without its Outbox.
"""

from __future__ import annotations

import json
import os
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from ciphermq.cli.messages.input import Input
from ciphermq.cli.messages.input_position import InputPosition, has_head, read_head
from ciphermq.cli.messages.rotated_input import bytes_sent, former_names

if TYPE_CHECKING:
    from ciphermq.client.outbox.sqlite.sqlite_outbox import Outbox

_CREATE: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_input_files (
        source TEXT PRIMARY KEY,
        from_outbox BLOB NOT NULL,
        inode TEXT NOT NULL,
        modified_ns TEXT NOT NULL
    )
"""
"""The inode and the time are stored as text, because either can exceed SQLite's integers."""


class _StoredInput(NamedTuple):
    """A file that an earlier run has sent. Older releases didn't store the last three fields."""

    path: str
    offset: int
    head_digest: bytes
    from_outbox: bytes | None
    inode: str | None
    modified_ns: str | None


class InputMoves:
    """Recognises an input file that has moved, so that sending resumes where it stopped."""

    def __init__(self, outbox: Outbox, file: Path, key_of: Callable[[str], str]) -> None:
        """Create the table of known input files, if `outbox` lacks it.

        `file` is the Outbox's file. `key_of` maps an input's path to the key under which the Outbox
        stores how far that input was sent.
        """
        self._outbox = outbox
        self._folder = file.resolve().parent
        self._key_of = key_of
        with outbox.transaction() as database:
            database.execute(_CREATE)

    def record(self, database: sqlite3.Connection, source: Input) -> None:
        """Store what identifies `source`, in the open transaction of `database`."""
        if source.is_named_file:
            status = source.status()
            database.execute(
                "INSERT OR REPLACE INTO ciphermq_input_files VALUES (?, ?, ?, ?)",
                (
                    self._key_of(source.name),
                    self._from_outbox(source.name),
                    str(status.st_ino),
                    str(status.st_mtime_ns),
                ),
            )

    async def follow(self, source: Input) -> str | None:
        """Check whether `source` was sent under another path, and return that path or None.

        If so, the record of how far the file was sent is transferred to its new path.
        """
        if not source.is_named_file:
            return None
        # A log file may have been both moved and rotated, such as from old/app.log to
        # new/app.log.1. So first transfer the stored position to each name that the file may have
        # had before the rotation (new/app.log). The caller then follows the rotation.
        for path in former_names(source.name):
            if not self._position(path).begun:
                self._move(await self._moved_with_outbox(path, source), path)
        if self._position(source.name).begun:
            return None
        former = await self._moved_with_outbox(source.name, source)
        former = former or await self._moved_alone(source)
        self._move(former, source.name)
        return former

    async def _moved_with_outbox(self, path: str, source: Input) -> str | None:
        """Return the former path of an input that had the same path relative to the Outbox."""
        from_outbox = self._from_outbox(path)
        paths = [each.path for each in self._stored_inputs() if each.from_outbox == from_outbox]
        for former in paths:
            if await self._matches(source.name, former):
                return former
        # The Outbox has sent a file from the same relative path, but the input doesn't begin with
        # the bytes that were sent. If the old file still exists with those bytes, only the Outbox
        # has moved, and the input is a new file. Otherwise assume that the input was moved and
        # edited. Then return its former path, so that the input is refused as changed instead of
        # being sent again.
        for former in paths:
            if not await self._matches(former, former):
                return former
        return None

    async def _moved_alone(self, source: Input) -> str | None:
        """Return the former path of a file that was moved without its Outbox, or None.

        If the former path still has the bytes that were sent, the file is a copy and doesn't count.
        """
        status, name = source.status(), Path(source.name).name
        head = read_head(source)
        for each in self._stored_inputs():
            if (
                _is_same_file(each, name, status)
                and has_head(head, each.offset, each.head_digest)
                and await self._matches(source.name, each.path)
                and not await self._matches(each.path, each.path)
            ):
                return each.path
        return None

    async def _matches(self, path: str, former: str) -> bool:
        """Return whether the file at `path` begins with the bytes that were sent from `former`."""
        return await bytes_sent(path, self._position(former)) > 0

    def _stored_inputs(self) -> list[_StoredInput]:
        """Return the files that were sent to this run's destination, most bytes sent first."""
        with self._outbox.transaction() as database:
            rows = database.execute(
                "SELECT source, offset, head, from_outbox, inode, modified_ns"
                " FROM ciphermq_inputs LEFT JOIN ciphermq_input_files USING (source)"
                " ORDER BY offset DESC"
            ).fetchall()
        inputs = [(key, _StoredInput(json.loads(key)[0], *values)) for key, *values in rows]
        return [each for key, each in inputs if key == self._key_of(each.path)]

    def _move(self, former: str | None, path: str) -> None:
        """Transfer all that the Outbox stores about the input `former`, if any, to `path`."""
        if former is None:
            return
        with self._outbox.transaction() as database:
            keys = self._key_of(path), self._key_of(former)
            for table in ("ciphermq_inputs", "ciphermq_input_checksums", "ciphermq_input_files"):
                database.execute(f"UPDATE OR REPLACE {table} SET source = ? WHERE source = ?", keys)  # noqa: S608

    def _position(self, path: str) -> InputPosition:
        return InputPosition(self._outbox, self._key_of(path))

    def _from_outbox(self, path: str) -> bytes:
        return os.fsencode(os.path.relpath(path, self._folder))


def _is_same_file(stored: _StoredInput, name: str, status: os.stat_result) -> bool:
    """Return whether `name` and `status` suggest the file `stored`. Content is not compared."""
    former = Path(stored.path)
    has_same_name = former.name == name
    has_lost_folder = not os.path.exists(former.parent)  # noqa: PTH110 - it never raises
    if stored.inode is None:
        return has_same_name and has_lost_folder
    has_same_inode = stored.inode == str(status.st_ino)
    if stored.modified_ns == str(status.st_mtime_ns):
        return has_same_inode or has_same_name  # a move to another disk changes the inode
    # The file has been modified since it was sent. A new file often gets a deleted file's inode, so
    # the inode alone proves nothing.
    has_changed_disk = has_lost_folder and _disk_of(former) != status.st_dev
    return has_same_name and status.st_size > stored.offset and (has_same_inode or has_changed_disk)


def _disk_of(path: Path) -> int | None:
    """Return the device of the nearest directory above `path` that still exists."""
    for directory in path.parents:
        with suppress(OSError):
            return directory.stat().st_dev
    return None
