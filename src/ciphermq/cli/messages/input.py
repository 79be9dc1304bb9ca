"""Splits input into messages: one for each line, line end included, or one for the whole input.

A line keeps the bytes that end it, exactly as in the file (the last may have none), so the payloads
of a file joined together are the file again. Only a line feed ends a line; a lone carriage return
is content. Line ends in UTF-16 are different: such input is split at the same byte, so that joining
still gives the same file, and a warning is printed.
"""

from __future__ import annotations

import io
import os
import sqlite3
import stat
import sys
from collections.abc import Callable
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from ciphermq import limits, textfile
from ciphermq.client.payloads.reader import SourceReader
from ciphermq.errors import BatchTooLarge, StoreError, UsageError
from ciphermq.model.body import HEAD_SIZE, MESSAGE_OVERHEAD
from ciphermq.net.threads import in_daemon_thread

if TYPE_CHECKING:
    from ciphermq.client import Outbox


CHUNK: Final = limits.MIB
"""The bytes read at once: far more than a batch holds, so that lines are handled in bulk."""

LONGEST: Final = limits.MAX_PLAINTEXT - HEAD_SIZE - MESSAGE_OVERHEAD
"""The largest payload of a message without headers, in bytes."""


class RawInput(Protocol):
    """A binary input whose `read1` makes at most one read, like `io.BufferedReader`."""

    def read1(self, size: int, /) -> bytes: ...


class InputLines:
    """Reads lines in bulk: each `read` returns the lines that are complete after one read of the
    source.

    So lines from a pipe are returned as soon as they are written, and lines of a file by the
    thousand. `offset` is the byte after the last returned line.
    """

    def __init__(self, source: RawInput, *, offset: int = 0, count: int = 0) -> None:
        """The source is at byte `offset`, after `count` lines."""
        self._source = source
        self._rest = bytearray()
        self._ended = False
        self.offset = offset
        self.count = count

    def read(self) -> list[bytes]:
        """Return the next lines; none at the end. `BatchTooLarge` for a line that no message can
        hold."""
        while not self._ended:
            chunk = self._source.read1(CHUNK)
            if not chunk:
                self._ended = True
                return self._given([bytes(self._rest)] if self._rest else [])
            if not self.offset and not self._rest:
                _warn_of_wide_letters(chunk)
            self._rest += chunk
            end = self._rest.rfind(b"\n", len(self._rest) - len(chunk)) + 1
            if end:
                lines = io.BytesIO(self._rest[:end]).readlines()
                del self._rest[:end]
                self._check(len(self._rest), len(lines))
                return self._given(lines)
            # Checked before the line's end is found: it may have none.
            self._check(len(self._rest), 0)
        return []

    def _given(self, lines: list[bytes]) -> list[bytes]:
        if lines:
            longest = max(lines, key=len)
            self._check(len(longest), lines.index(longest))
        self.offset += sum(map(len, lines))
        self.count += len(lines)
        return lines

    def _check(self, size: int, before: int) -> None:
        if size > LONGEST:
            raise BatchTooLarge(
                f"line {self.count + before + 1} has more than {LONGEST} bytes, the most in one "
                "message: send the file in smaller parts"
            )


def _warn_of_wide_letters(beginning: bytes) -> None:
    """Warn if the input is text in an encoding that can't be split at line feeds."""
    encoding = textfile.encoding_of(beginning).upper()
    if not encoding.startswith("UTF-8"):
        print(
            f"ciphermq: warning: the input is {encoding} text, so lines would end within a "
            f"character: send it --whole, or as UTF-8 (iconv -f {encoding} -t UTF-8)",
            file=sys.stderr,
        )


def read_whole(
    source: RawInput,
    most: int = LONGEST,
    instead: str = "send it in smaller parts, or each line as a message, without --whole",
) -> bytes:
    """Read the whole source as one message. `BatchTooLarge`, which says what to do `instead`, as
    soon as it has more than `most` bytes."""
    whole = bytearray()
    while chunk := source.read1(CHUNK):
        whole += chunk
        if len(whole) > most:
            raise BatchTooLarge(
                f"the input has more than {most} bytes, the most in one message here: {instead}"
            )
    return bytes(whole)


T = TypeVar("T")

STANDARD_INPUT: Final = "-"


class Input:
    """An input file, read by its descriptor. A Python buffer has a lock, which a thread that is
    still reading would hold when the program wants to exit."""

    def __init__(self, name: str) -> None:
        """`UsageError` when the file can't be opened."""
        self._owned = name != STANDARD_INPUT
        try:
            self._fd = os.open(name, os.O_RDONLY | os.O_CLOEXEC) if self._owned else 0
        except OSError as error:
            raise UsageError(f"{name} can't be read: {error.strerror}") from error
        status = os.fstat(self._fd)
        if stat.S_ISDIR(status.st_mode):
            self.close()
            raise UsageError(f"{name} can't be read: it is a directory")
        self.name = os.path.realpath(name) if self._owned else STANDARD_INPUT
        self.regular = stat.S_ISREG(status.st_mode)
        """Whether this is a regular file, so that no read waits for a writer."""
        # Files under /proc state a size of 0.
        self.size = (status.st_size or None) if self.regular else None
        self._reader = self._new_reader()

    def _new_reader(self) -> SourceReader:
        file = io.FileIO(self._fd, closefd=False)
        return SourceReader(file, self.name if self._owned else "standard input")

    def read1(self, size: int, /) -> bytes:
        """Return the bytes of one read; none at the end. `UsageError` if the file was truncated or
        rewritten meanwhile."""
        return self._reader.read_some(size)

    def read(self, size: int, /) -> bytes:
        """The same, as a file object's."""
        return self.read1(size)

    def seek(self, offset: int) -> None:
        """Continue at byte `offset`; only for a regular file."""
        os.lseek(self._fd, offset, os.SEEK_SET)
        self._reader = self._new_reader()

    async def reading(self, read: Callable[[], T]) -> T:
        """Call `read`, which reads from this input, without blocking the event loop for long."""
        return read() if self.regular else await in_daemon_thread(read)

    def close(self) -> None:
        """Close the file, but not standard input."""
        if self._owned:
            os.close(self._fd)


# The lines of one read and the new position are committed in one transaction. So after a run that
# was killed, the next one goes on at the byte where it stopped: no line is left out or added twice.
#
# This requires the same input. So the position is stored with digests of the first bytes and of
# those just before it, and an input with other bytes there is refused. An input that has grown
# since is accepted: its new part is sent.


_WINDOW: Final = 64 * limits.KIB
"""The length of each of the two compared parts, in bytes."""

_CREATE: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_inputs (
        source TEXT PRIMARY KEY,
        offset INTEGER NOT NULL,
        messages INTEGER NOT NULL,
        head BLOB NOT NULL,
        tail BLOB NOT NULL
    )
"""


class InputPosition:
    """The position of a run in its input, stored so that a later run can find it again."""

    def __init__(self, outbox: Outbox, source: str) -> None:
        """`source` identifies this input and its destination in the Outbox."""
        self.offset = 0
        self.messages = 0
        self._source = source
        self._head = b""
        self._tail = b""
        with outbox.transaction() as database:
            database.execute(_CREATE)
            self._stored = database.execute(
                "SELECT offset, messages, head, tail FROM ciphermq_inputs WHERE source = ?",
                (source,),
            ).fetchone()

    @property
    def begun(self) -> bool:
        """Whether this run or an earlier one has added anything of the input."""
        return self._stored is not None or self.messages > 0

    def find(self, source: Input) -> None:
        """Move `source` to where the last run stopped, if there was one.

        `StoreError` when it is not the same input.
        """
        if self._stored is None:
            return
        offset, self.messages, head, tail = self._stored
        self._read(source, min(offset, _WINDOW), offset)
        if source.regular and offset - _WINDOW > self.offset:
            self.offset = offset - _WINDOW
            source.seek(self.offset)
        self._read(source, offset, offset)
        if sha256(self._head).digest() != head or sha256(self._tail).digest() != tail:
            raise self.other(source, f"its first {offset} bytes are different")

    def advance(self, database: sqlite3.Connection, messages: list[bytes]) -> None:
        """Store the new position, in the transaction that adds `messages` to the Outbox."""
        self._pass(b"".join(messages))
        self.messages += len(messages)
        database.execute(
            "INSERT OR REPLACE INTO ciphermq_inputs VALUES (?, ?, ?, ?, ?)",
            (
                self._source,
                self.offset,
                self.messages,
                sha256(self._head).digest(),
                sha256(self._tail).digest(),
            ),
        )

    def _read(self, source: Input, end: int, offset: int) -> None:
        while self.offset < end:
            data = source.read1(min(end - self.offset, limits.MIB))
            if not data:
                raise self.other(source, f"it ends before byte {offset}, where that run stopped")
            self._pass(data)

    def _pass(self, data: bytes) -> None:
        self.offset += len(data)
        self._head += data[: _WINDOW - len(self._head)]
        self._tail = data[-_WINDOW:] if len(data) >= _WINDOW else (self._tail + data)[-_WINDOW:]

    def other(self, source: Input, why: str) -> StoreError:
        """The error for an input that differs from the one that an earlier run read."""
        name = source.name if source.regular else "standard input"
        return StoreError(
            f"{name} has changed since an earlier run with this --outbox: {why}. To send another "
            "input, or this one again, use another --outbox"
        )
