"""The proxy's log: each process formats its own lines, and one thread writes them all.

All modules log through `ciphermq._common.telemetry`. A `LogLines` handler in each process turns
records into text, and workers send theirs to the supervisor in groups. The supervisor's `LogWriter`
writes all lines to one file and to standard error, in a thread of its own. So a full disk or a
stuck terminal never delays a session: lines are dropped and counted, and the log reports how many.

Files are named and rotated as in amqpprox: ``PROGRAM_YYYYMMDD_NNNNN.log``, with a new file each day
(in UTC) and after 32 MiB. The oldest files are removed when all together take more than 1 GiB. Here
is a line in the file, and the same line on the console::

    2026-11-21T02:03:04.567890Z 4711 INFO [vhost] 17: what happened key=value
    INFO [vhost] 17: what happened key=value
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from queue import Full, Queue
from typing import BinaryIO, Final

from ciphermq._common import disk, limits
from ciphermq._common.escaping import printable
from ciphermq._common.process import threads
from ciphermq._common.telemetry.formats import JsonFormatter, parts
from ciphermq._common.telemetry.logger import ROOT
from ciphermq.errors import ConfigError

WORDS: Final = ("fatal", "error", "warn", "info", "debug", "trace")
"""The names of the verbosity levels, indexed by level."""
_LEVELS: Final = (logging.CRITICAL, logging.ERROR, logging.WARNING, logging.INFO, logging.DEBUG, 5)
_NAMES: Final = dict(zip(_LEVELS, (word.upper() for word in WORDS), strict=True))

OFF: Final = -1
"""The verbosity that turns a log output off."""

Take = Callable[[bytes, bytes], None]
"""A function that receives two texts: the lines for the log file, and those for the console."""


PROXY_LOG_DELAY: Final = 0.05
"""How long log lines are collected before they are written."""


class LogLines(logging.Handler):
    """Formats log records as lines, and passes them on in batches."""

    def __init__(self, take: Take, *, console: int, file: int, as_json: bool = False) -> None:
        """Pass lines to `take` on the running loop's thread. `console` and `file` are verbosities
        or `OFF`, and are the defaults for `set_levels`."""
        super().__init__()
        self._take = take
        self._loop = asyncio.get_running_loop()
        self._json = JsonFormatter() if as_json else None
        self._file: list[str] = []
        self._console: list[str] = []
        self._due = False
        self._second = ("", 0)
        self._pid = os.getpid()
        self._former = logging.getLogger(ROOT).level
        self._usual = console, file
        self.set_levels()

    def set_levels(self, *, console: int | None = None, file: int | None = None) -> None:
        """Set the verbosity of the console and the log file. None restores the initial value."""
        self._console_level = _level(self._usual[0] if console is None else console)
        self._file_level = _level(self._usual[1] if file is None else file)
        logging.getLogger(ROOT).setLevel(min(self._console_level, self._file_level))

    def start(self) -> None:
        """Install this handler, so that it gets the log records of all CipherMQ modules."""
        root = logging.getLogger(ROOT)
        root.propagate = False
        root.addHandler(self)

    def stop(self) -> None:
        """Pass on the remaining lines, and handle no more records."""
        root = logging.getLogger(ROOT)
        root.removeHandler(self)
        root.propagate = True
        root.setLevel(self._former)
        self.pass_on()

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and not record.exc_text:
            record.exc_text = logging.Formatter().formatException(record.exc_info)
        to_file = record.levelno >= self._file_level
        to_console = record.levelno >= self._console_level
        text = _text(record)
        if to_file:
            self._file.append(
                self._json.format(record)
                if self._json is not None
                else f"{self._timestamp(record.created)} {self._pid} {text}"
            )
        if to_console:
            self._console.append(text)
        if not self._due and (to_file or to_console):
            self._due = True
            # Use the thread-safe call, because some libraries log from their own threads.
            self._loop.call_soon_threadsafe(self._loop.call_later, PROXY_LOG_DELAY, self.pass_on)

    def pass_on(self) -> None:
        """Pass on the collected lines."""
        self.acquire()
        try:
            file, self._file = self._file, []
            console, self._console = self._console, []
            self._due = False
        finally:
            self.release()
        if file or console:
            self._take(_joined(file), _joined(console))

    def _timestamp(self, created: float) -> str:
        """Format a time as in RFC 3339. The part up to the second is cached."""
        second = int(created)
        if self._second[1] != second:
            spelt = datetime.fromtimestamp(second, UTC).strftime("%Y-%m-%dT%H:%M:%S")
            self._second = (spelt, second)
        return f"{self._second[0]}.{int((created - second) * 1_000_000):06d}Z"


def _level(verbosity: int) -> int:
    return _LEVELS[verbosity] if verbosity >= 0 else logging.CRITICAL + 1


def _joined(lines: list[str]) -> bytes:
    return ("\n".join(lines) + "\n").encode("utf-8", "backslashreplace") if lines else b""


def _text(record: logging.LogRecord) -> str:
    """Format a record as text, without its time. Escape any text that a client may have chosen."""
    message, fields = parts(record)
    level = _NAMES.get(record.levelno, record.levelname)
    where = ""
    if "vhost" in fields:
        where += f" [{printable(str(fields['vhost']))}]"
    if "session" in fields:
        where += f" {fields['session']}"
    text = f"{level}{where}: {printable(message)}"
    for key, value in fields.items():
        if key not in ("vhost", "session"):
            text += f" {key}={printable(str(value))}"
    # Indent the traceback, so that none of its lines can be mistaken for another log event.
    for line in (record.exc_text or "").splitlines():
        text += f"\n  {printable(line)}"
    return text


PROXY_LOG_QUEUE: Final = 1024
"""How many batches of log lines may wait for a slow disk or terminal.

Further lines are dropped and counted.
"""

PROXY_LOG_STOP: Final = 5.0
"""How long a stopping proxy waits for its log to be written."""


class LogWriter:
    """Writes lines to the log file and standard error in a thread. `take` never waits."""

    def __init__(self, directory: Path | None, program: str, console: BinaryIO | None = None):
        """Write to files in `directory`, if given. Raises `ConfigError` if that isn't possible."""
        self._file = None if directory is None else _File(directory, program)
        self._console = console if console is not None else sys.stderr.buffer
        self._queue: Queue[tuple[bytes, bytes] | None] = Queue(PROXY_LOG_QUEUE)
        self.dropped = 0
        """Lines that were dropped because the queue was full."""
        self.failures = 0
        """Writes that failed, because of a full disk or a closed terminal."""
        self._drops_reported = 0
        self._thread = threads.Thread(target=self._write_all, name="log", daemon=True)
        self._thread.start()

    def take(self, file: bytes, console: bytes) -> None:
        """Queue these lines; drop and count them when the queue is full."""
        missing = self.dropped - self._drops_reported
        note = b""
        if missing:
            words = f"WARN: {missing} log lines were dropped: the disk or terminal was too slow\n"
            note = words.encode()
        try:
            self._queue.put_nowait((note + file, note + console))
        except Full:
            self.dropped += max(file.count(b"\n"), console.count(b"\n"))
        else:
            self._drops_reported += missing

    def stop(self) -> None:
        """Write the remaining lines, within a time limit, and close the file."""
        try:
            self._queue.put(None, timeout=PROXY_LOG_STOP)
        except Full:
            return
        self._thread.join(PROXY_LOG_STOP)

    def _write_all(self) -> None:
        while (lines := self._queue.get()) is not None:
            file, console = lines
            try:
                if file and self._file is not None:
                    self._file.write(file)
            except OSError:
                self.failures += 1
            try:
                if console:
                    self._console.write(console)
                    self._console.flush()
            except OSError, ValueError:
                self.failures += 1
        if self._file is not None:
            self._file.close()


PROXY_LOG_FILE: Final = 32 * limits.MIB
"""Maximum size of a log file, as in amqpprox."""

PROXY_LOG_FILES: Final = 1024 * limits.MIB
"""Maximum total size of a program's log files in one directory, as in amqpprox."""


class _File:
    """The rotating log files in one directory. Lines are appended to the newest file."""

    def __init__(self, directory: Path, program: str) -> None:
        self._directory, self._program = directory, program
        self._pattern = re.compile(rf"{re.escape(program)}_\d{{8}}_(\d{{5,}})\.log")
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._open()
        except OSError as error:
            raise ConfigError(
                f"The log directory {directory} can't be written: {error.strerror}"
            ) from error

    def write(self, lines: bytes) -> None:
        is_gone = self._out.closed or not disk.is_at(self._path, self._out.fileno())
        if is_gone or self._size >= PROXY_LOG_FILE or time.time() >= self._until:
            self.close()
            self._open()
        self._size += len(lines)
        view = memoryview(lines)
        while view:
            view = view[self._out.write(view) :]

    def close(self) -> None:
        self._out.close()

    def _open(self) -> None:
        """Begin a new file, and remove the oldest ones when they take too many bytes."""
        now = time.time()
        numbers = [int(found[1]) for path in self._files() if (found := self._match(path))]
        number = max(numbers, default=-1) + 1
        today = datetime.fromtimestamp(now, UTC).strftime("%Y%m%d")
        path = self._directory / f"{self._program}_{today}_{number:05d}.log"
        # Another proxy that logs to the same directory may have just chosen the same file name.
        # That is harmless, because every write appends.
        self._out = path.open("ab", buffering=0)
        # Record the new file's path, size and end of day only after it is open. If opening fails,
        # the next write then tries again.
        self._path = path
        self._size = self._out.tell()
        self._until = (now // limits.DAY + 1) * limits.DAY
        self._remove_oldest(keep=path)

    def _files(self) -> list[Path]:
        return [path for path in self._directory.iterdir() if self._match(path)]

    def _match(self, path: Path) -> re.Match[str] | None:
        return self._pattern.fullmatch(path.name)

    def _remove_oldest(self, keep: Path) -> None:
        sizes = {path: path.stat().st_size for path in self._files()}
        total = sum(sizes.values())
        for path in sorted(sizes):
            if total <= PROXY_LOG_FILES or path == keep:
                break
            path.unlink(missing_ok=True)
            total -= sizes[path]
