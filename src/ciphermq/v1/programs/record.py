"""The file of received messages, and an index of their ids.

The file has one JSON object in each line, as receivers of 1.x wrote it::

    {"message_id": "sender_1-1a2b3c4d-receiver_1", "message": "Hello", "timestamp": 1757314980.5}

A line is on disk before its message is shown or acknowledged. The index (an SQLite file,
``.received_messages.jsonl.ids``) saves reading the whole file: after a crash, missing ids are read
from the lines added since. So each message is in the file once, however often it comes and whatever
crashes. The file may be moved away while no receiver runs; its ids stay in the index.
"""

from __future__ import annotations

import fcntl
import json
import os
import sqlite3
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple, Self

from ciphermq._common import disk, system
from ciphermq.errors import StoreError
from ciphermq.protocol.v1_format import internal_id, is_message_id

_SCHEMA: Final = """
    CREATE TABLE IF NOT EXISTS shown (id BLOB PRIMARY KEY, at INTEGER NOT NULL) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS file (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        inode INTEGER NOT NULL,
        read INTEGER NOT NULL -- so many bytes of it
    )
"""
_CHUNK: Final = 1_000


class ReceivedMessage(NamedTuple):
    """An opened message."""

    message_id: str
    text: str
    at: float
    """When it was received: seconds since the epoch."""

    def line(self) -> bytes:
        members = {"message_id": self.message_id, "message": self.text, "timestamp": self.at}
        return json.dumps(members, ensure_ascii=False).encode() + b"\n"


class ReceivedFile:
    """The file at `path`, for one receiver at a time."""

    def __init__(self, path: Path) -> None:
        """Open the file, or make it. Raises `StoreError` if it can't be used, or is in use."""
        self.path = path
        self._ids_path = path.with_name(f".{path.name}.ids")
        with ExitStack() as stack:
            try:
                self._open(stack)
            except OSError as error:
                raise StoreError(f"{error.filename or path}: {error.strerror}") from error
            except sqlite3.Error as error:
                raise self._damaged(error) from error
            self._parts = stack.pop_all()

    def _open(self, stack: ExitStack) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._file = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT, disk.PRIVATE)
        stack.callback(os.close, self._file)
        self._lock()
        disk.sync_directory(self.path.parent)
        self._ids = sqlite3.connect(self._ids_path, isolation_level=None)
        stack.callback(self._ids.close)
        self._ids.execute("PRAGMA journal_mode = WAL")
        self._ids.execute("PRAGMA synchronous = NORMAL")
        self._ids.executescript(_SCHEMA)
        self._size = self._catch_up()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._parts.close()

    def __contains__(self, message_id: object) -> bool:
        """Whether a message with this id is in the file, or was."""
        key = internal_id(str(message_id))
        try:
            found = self._ids.execute("SELECT 1 FROM shown WHERE id = ?", (key,)).fetchone()
        except sqlite3.Error as error:
            raise self._damaged(error) from error
        return found is not None

    def add(self, messages: Iterable[ReceivedMessage]) -> None:
        """Append new messages, and sync them to disk. Raises `StoreError` if that fails; then none
        of them is in the file."""
        added = list(messages)
        data = b"".join(message.line() for message in added)
        try:
            self._write(data)
        except OSError as error:
            self._cut(self._size)
            raise StoreError(f"{self.path} can't be written: {error.strerror}") from error
        self._size += len(data)
        try:
            self._remember((message.message_id for message in added), self._size)
        except sqlite3.Error as error:
            raise self._damaged(error) from error

    # --- the file ---------------------------------------------------------------------------

    def _lock(self) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StoreError(
                f"{self.path} is in use by another receiver: each needs a file of its own "
                "(--output)"
            ) from None

    def _write(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            view = view[os.write(self._file, view) :]
        system.sync(self._file)

    def _cut(self, size: int) -> None:
        """Remove the partial data of a failed write, so that no line begins in the middle of
        another. If this fails too, the next start removes it."""
        try:
            os.ftruncate(self._file, size)
        except OSError:
            return

    def _catch_up(self) -> int:
        """Add new ids in the file to the index; returns the file's size without an incomplete last
        line."""
        about = os.fstat(self._file)
        known = self._ids.execute("SELECT inode, read FROM file").fetchone()
        # A replaced or shortened file is read from its beginning.
        start = known[1] if known and known[0] == about.st_ino and known[1] <= about.st_size else 0
        end, ids = start, list[str]()
        with self.path.open("rb") as file:
            file.seek(start)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                end += len(line)
                ids += _ids_in(line)
                if len(ids) >= _CHUNK:
                    self._remember(ids, end)
                    ids = []
        self._remember(ids, end)
        if end < about.st_size:
            os.ftruncate(self._file, end)
            system.sync(self._file)
        return end

    def _remember(self, message_ids: Iterable[str], read: int) -> None:
        now = int(time.time())
        rows = [(internal_id(message_id), now) for message_id in message_ids]
        inode = os.fstat(self._file).st_ino
        self._ids.execute("BEGIN")
        self._ids.executemany("INSERT OR REPLACE INTO shown VALUES (?, ?)", rows)
        self._ids.execute("INSERT OR REPLACE INTO file VALUES (1, ?, ?)", (inode, read))
        self._ids.execute("COMMIT")

    def _damaged(self, error: sqlite3.Error) -> StoreError:
        return StoreError(
            f"the ids in {self._ids_path} can't be used ({error}): remove it, and those in "
            f"{self.path} are read again"
        )


def _ids_in(line: bytes) -> list[str]:
    """The id in a line; none if the line is invalid, which is no error."""
    try:
        members = json.loads(line)
    except (ValueError, RecursionError):
        return []
    found = members.get("message_id") if isinstance(members, dict) else None
    return [found] if isinstance(found, str) and is_message_id(found) else []
