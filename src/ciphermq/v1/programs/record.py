"""The file of received messages, and an index of their ids.

The file has one JSON object in each line, as receivers of 1.x wrote it::

    {"message_id": "sender_1-1a2b3c4d-receiver_1", "message": "Hello", "timestamp": 1757314980.5}

A line is on disk before its message is shown or acknowledged. The index of ids is an SQLite file,
``.received_messages.jsonl.ids``, which saves reading the whole file at each start. After a crash,
the ids that the index lacks are read from the lines added since its last update. So each message is
in the file once, despite redeliveries and crashes. The file may be rotated at any time, and its ids
then stay in the index.
"""

from __future__ import annotations

import json
import os
import sqlite3
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple, Self

from ciphermq._common import system
from ciphermq._common.output.pending import PendingWriteRow
from ciphermq._common.output.writer import FileWriter
from ciphermq.errors import StoreError
from ciphermq.protocol.v1_format import internal_id, is_message_id

_SCHEMA: Final = """
    CREATE TABLE IF NOT EXISTS shown (id BLOB PRIMARY KEY, at INTEGER NOT NULL) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS file (
        one INTEGER PRIMARY KEY CHECK (one = 1),
        inode INTEGER NOT NULL,
        read INTEGER NOT NULL -- so many bytes of it
    );
    CREATE TRIGGER IF NOT EXISTS write_indexed AFTER INSERT ON file BEGIN
        DELETE FROM ciphermq_pending_writes;
    END
"""
_CHUNK: Final = 1_000


class ReceivedMessage(NamedTuple):
    """A decrypted message."""

    message_id: str
    text: str
    at: float
    """When the message was received, in seconds since 1970."""

    def line(self) -> bytes:
        members = {"message_id": self.message_id, "message": self.text, "timestamp": self.at}
        return json.dumps(members, ensure_ascii=False).encode() + b"\n"


class ReceivedFile:
    """The file of received messages at `path`. Only one receiver can have it open at a time."""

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
        self._ids = sqlite3.connect(self._ids_path, isolation_level=None)
        stack.callback(self._ids.close)
        self._ids.execute("PRAGMA journal_mode = WAL")
        self._ids.execute("PRAGMA synchronous = NORMAL")
        pending = PendingWriteRow(self._ids, "")
        self._ids.executescript(_SCHEMA)
        in_use = (
            f"{self.path} is in use by another receiver: each needs a file of its own (--output)"
        )
        name = self._ids_path.name
        self._file = FileWriter(self.path, in_use=in_use, lines=True, pending=pending, name=name)
        stack.callback(self._file.close)
        write = pending.load()
        # The index is not synced. So after a power cut, a write can look unfinished although its
        # messages were acked. Removing it would lose them, so keep a write whose bytes are all
        # there.
        rotated = self._file.recover(keep_complete=True)
        self._catch_up(None if write is None else write.offset, rotated)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._parts.close()

    def __contains__(self, message_id: object) -> bool:
        """Return whether a message with this id was written to the file or a rotated one."""
        key = internal_id(str(message_id))
        try:
            found = self._ids.execute("SELECT 1 FROM shown WHERE id = ?", (key,)).fetchone()
        except sqlite3.Error as error:
            raise self._damaged(error) from error
        return found is not None

    def add(self, messages: Iterable[ReceivedMessage]) -> None:
        """Append new messages, and sync them to disk.

        Raises `StoreError` if the file or its index can't be written. The messages must then not be
        acked.
        """
        added = list(messages)
        data = b"".join(message.line() for message in added)
        try:
            end = self._file.append(data)
            self._remember((message.message_id for message in added), end)
        except sqlite3.Error as error:
            raise self._damaged(error) from error

    def _catch_up(self, last_write: int | None, rotated: bytes) -> None:
        """Add the ids that the index lacks after a restart.

        The file is read from where the index ends, or from the offset `last_write` if that is
        earlier. `rotated` holds further lines, which a killed run wrote to a file that has since
        been renamed.
        """
        # A redelivered message is acked without being written if its id is in the index, so its
        # line must be on the disk. A killed run may not have synced its last lines. So sync them
        # before indexing them.
        system.sync_data(self._file.descriptor)
        about = os.fstat(self._file.descriptor)
        known = self._ids.execute("SELECT inode, read FROM file").fetchone()
        # A replaced or shortened file is read from its beginning.
        start = known[1] if known and known[0] == about.st_ino and known[1] <= about.st_size else 0
        end = start if last_write is None else min(start, last_write)
        ids = [each for line in rotated.splitlines() for each in _ids_in(line)]
        with open(self._file.descriptor, "rb", closefd=False) as file:
            file.seek(end)
            for line in file:
                end += len(line)
                ids += _ids_in(line)
                if len(ids) >= _CHUNK:
                    self._remember(ids, end)
                    ids = []
        self._remember(ids, end)

    def _remember(self, message_ids: Iterable[str], read: int) -> None:
        now = int(time.time())
        rows = [(internal_id(message_id), now) for message_id in message_ids]
        inode = os.fstat(self._file.descriptor).st_ino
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
    """Return a list with the line's message id, or an empty list if the line is invalid."""
    try:
        members = json.loads(line)
    except (ValueError, RecursionError):
        return []
    found = members.get("message_id") if isinstance(members, dict) else None
    return [found] if isinstance(found, str) and is_message_id(found) else []
