"""Writes a server's logs without delaying it: JSON lines to files, and text to standard error.

The thread that logs only puts the record on a bounded queue; a listener thread formats and writes
it. When the disk or terminal is too slow and the queue is full, lines are dropped instead of
delaying the broker. They are counted, and the log says how many are missing.

Files, in the configured directory or each at its configured path, rotated by size and by time::

    info.log    everything from the configured level on, but debug; each message that passes
    error.log   errors
    debug.log   everything; written only at level ``debug``

A line is one JSON object: ``timestamp`` (RFC 3339, UTC), ``level`` (``INFO``), ``logger``,
``message``, the event's fields and, for an unforeseen error, ``exception``.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from logging.handlers import QueueHandler, QueueListener, RotatingFileHandler
from pathlib import Path
from queue import Full, Queue
from typing import Final, TextIO

from ciphermq._common import disk, limits, ownership
from ciphermq._common.presence import exists
from ciphermq._common.telemetry.formats import ConsoleFormatter, JsonFormatter
from ciphermq._common.telemetry.logger import ROOT
from ciphermq._common.telemetry.message_log import MessageEvent, MessageLog
from ciphermq._common.telemetry.record import NOTES
from ciphermq.errors import ConfigError
from ciphermq.server.settings import LoggingSection

LOG_QUEUE: Final = 10_000  # limit
"""Maximum log lines that wait for a slow disk or terminal.

Further lines are dropped and counted.
"""

LOG_NOTES: Final = 65_536  # limit
"""Maximum log lines about individual messages that may wait to be written.

Further lines are dropped and counted. The limit covers one second at full speed, and takes 30 MB at
most.
"""


_PERIODS: Final = {"never": 0, "hourly": 3600, "daily": 86_400}


class _BoundedQueueHandler(QueueHandler):
    """Puts records on a bounded queue, and counts those that don't fit."""

    queue: Queue[logging.LogRecord]

    def __init__(self, target: Queue[logging.LogRecord]) -> None:
        super().__init__(target)
        self.dropped = 0
        self._drops_reported = 0
        self._notes_put = 0
        self.notes_written = 0
        """How many of the queued lines about individual messages the listener thread has
        written.
        """

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        # Format the traceback now. As an object it would keep the local variables of every frame in
        # memory, payloads and keys included, for as long as the record is in the queue.
        if record.exc_info and not record.exc_text:
            record.exc_text = logging.Formatter().formatException(record.exc_info)
        record.exc_info = None
        return record

    def enqueue(self, record: logging.LogRecord) -> None:
        if self._offer(record):
            self.admit()
        else:
            self.dropped += 1

    def put_notes(self, notes: list[MessageEvent]) -> None:
        """Queue many log lines about individual messages, as a single log record.

        The lines are dropped if more than `LOG_NOTES` such lines would then be waiting.
        """
        if self.notes_waiting + len(notes) > LOG_NOTES:
            self.dropped += len(notes)
            return
        record = logging.LogRecord(f"{ROOT}.server", logging.INFO, __file__, 0, "", None, None)
        record.__dict__[NOTES] = notes
        if self._offer(record):
            self._notes_put += len(notes)
            self.admit()
        else:
            self.dropped += len(notes)

    @property
    def notes_waiting(self) -> int:
        """The number of lines about messages that wait to be written."""
        return self._notes_put - self.notes_written

    def admit(self) -> None:
        """If log lines were dropped since the last report, try to log how many."""
        missing = self.dropped - self._drops_reported
        if not missing:
            return
        text = f"{missing} log lines were dropped: the log's disk or terminal was too slow"
        name = f"{ROOT}.telemetry"
        line = logging.LogRecord(name, logging.WARNING, __file__, 0, text, None, None)
        if self._offer(line):
            self._drops_reported += missing

    def _offer(self, record: logging.LogRecord) -> bool:
        try:
            self.queue.put_nowait(record)
        except Full:
            return False
        return True


class _QuietRotatingFile(RotatingFileHandler):
    """A rotating file that counts its write errors, such as a full disk, and doesn't print them."""

    failures = 0

    def __init__(self, path: Path, settings: LoggingSection) -> None:
        super().__init__(
            path,
            maxBytes=int(settings.max_size_mb * limits.MIB),
            backupCount=settings.backups,
            encoding="utf-8",
        )
        self._seconds = _PERIODS[settings.rotation]
        self._period = self._period_of(path.stat().st_mtime)
        with contextlib.suppress(OSError):  # the log may be unreadable, or its disk full
            _end_last_line(path)

    def shouldRollover(self, record: logging.LogRecord) -> bool:  # noqa: N802
        """Whether the file is full, or the hour or day that it covers is over (in UTC)."""
        self._follow_path()
        period = self._period_of(record.created)
        over, self._period = period > self._period, max(period, self._period)
        if over and Path(self.baseFilename).stat().st_size > 0:
            return True
        return bool(super().shouldRollover(record))

    def _follow_path(self) -> None:
        """Open the path again if another program, such as logrotate, has taken the file away."""
        path = Path(self.baseFilename)
        former = self.stream
        if former is not None and not disk.is_at(path, former.fileno()):
            _create(path)
            self.stream = self._open()
            with contextlib.suppress(OSError):
                former.close()

    def _period_of(self, at: float) -> int:
        return int(at // self._seconds) if self._seconds else 0

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        self.failures += 1

    def close(self) -> None:
        """Close the file. Buffered lines are lost if the disk is still full."""
        with contextlib.suppress(OSError):
            super().close()


class _Listener(QueueListener):
    """The thread that writes the queued records."""

    queue: Queue[logging.LogRecord | None]
    front: _BoundedQueueHandler

    def handle(self, record: logging.LogRecord) -> None:
        super().handle(record)
        self.front.notes_written += len(getattr(record, NOTES, ()))

    def enqueue_sentinel(self) -> None:
        # The base class would raise if the queue is full, which it may be when the disk is slow. So
        # use a blocking put.
        self.queue.put(None)


class Logging:
    """The running logs. `start_logging` starts them, `stop` ends them."""

    def __init__(
        self, level: int, handlers: list[logging.Handler], *, traffic: bool = False
    ) -> None:
        self._handlers = handlers
        self._front = _BoundedQueueHandler(Queue(LOG_QUEUE))
        self._listener = _Listener(self._front.queue, *handlers, respect_handler_level=True)
        self._listener.front = self._front
        self.message_log = MessageLog(self._front.put_notes if traffic else None)
        """The log in which the server notes each message that passes through it."""
        self._root = logging.getLogger(ROOT)
        self._former = (self._root.level, self._root.propagate)
        self._root.setLevel(level)
        self._root.propagate = False
        self._root.addHandler(self._front)
        self._listener.start()

    @property
    def dropped(self) -> int:
        """The number of lines dropped because the disk or the terminal was too slow."""
        return self._front.dropped

    def stats(self) -> dict[str, int]:
        """Return the status counters: lines dropped, failed writes, lines waiting."""
        files = [handler for handler in self._handlers if isinstance(handler, _QuietRotatingFile)]
        return {
            "lines_dropped": self.dropped,
            "write_failures": sum(handler.failures for handler in files),
            "lines_waiting": self._front.queue.qsize() + self._front.notes_waiting,
        }

    def stop(self) -> None:
        """Write the waiting lines, close the files and restore the loggers.

        This may be called repeatedly.
        """
        if self._front not in self._root.handlers:
            return
        self.message_log.flush()
        self._front.admit()
        self._root.removeHandler(self._front)
        self._listener.stop()
        for handler in self._handlers:
            handler.close()
        self._root.setLevel(self._former[0])
        self._root.propagate = self._former[1]


def start_logging(settings: LoggingSection, *, console: TextIO | None = None) -> Logging:
    """Start logging as configured. Readable text goes to `console`, by default standard error.

    Raises `ConfigError` if the directory can't be written.
    """
    level = logging.getLevelNamesMapping()[settings.level.upper()]
    handlers = _files(settings, level)
    traffic = settings.messages and any(handler.level <= logging.INFO for handler in handlers)
    if settings.console:
        handlers.append(_console(console if console is not None else sys.stderr))
    return Logging(level, handlers, traffic=traffic)


def _files(settings: LoggingSection, level: int) -> list[logging.Handler]:
    wanted = [
        ("info", settings.info_file_path, max(level, logging.INFO)),
        ("error", settings.error_file_path, logging.ERROR),
    ]
    if level <= logging.DEBUG:
        wanted.append(("debug", settings.debug_file_path, logging.DEBUG))
    handlers: list[logging.Handler] = []
    for name, own_path, least in wanted:
        if own_path is not None:
            path, key = own_path, f"logging.{name}_file_path"
        elif settings.directory is not None:
            path, key = settings.directory / f"{name}.log", "logging.directory"
        else:
            continue
        try:
            _create(path)
            handler = _QuietRotatingFile(path, settings)
        except OSError as error:
            for opened in handlers:
                opened.close()
            place = path.parent if key == "logging.directory" else path
            raise ConfigError(f"{key} = {place}: can't be written: {error.strerror}") from error
        handler.setLevel(least)
        handler.setFormatter(JsonFormatter())
        handlers.append(handler)
    return handlers


def _create(path: Path) -> None:
    path.parent.parent.mkdir(parents=True, exist_ok=True)
    ownership.make_directory(path.parent)
    if not exists(path):
        os.close(ownership.open_file(path, os.O_WRONLY, 0o666))


def _end_last_line(path: Path) -> None:
    """Add a line break to a log file whose last line has none.

    A kill or a power loss can interrupt a write, and the next line would continue the unfinished
    one. We don't remove the unfinished line, because another process may still be writing it.
    """
    if size := path.stat().st_size:
        with path.open("a+b") as file:
            file.seek(size - 1)
            if file.read(1) != b"\n":
                file.write(b"\n")


def _console(stream: TextIO) -> logging.Handler:
    handler = logging.StreamHandler(stream)
    handler.setFormatter(ConsoleFormatter())
    # Keep lines about individual messages off the console. They are too many to read, and a slow
    # terminal would delay the files.
    handler.addFilter(lambda record: not hasattr(record, NOTES))
    return handler
