"""What happened in a run, for people to read and for runs to be compared by."""

from __future__ import annotations

import hashlib
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple
from unittest.mock import patch

from ciphermq._common.telemetry.logger import ROOT
from ciphermq._common.telemetry.record import RECORD_FIELDS
from simulation.runtime.process import Process
from simulation.runtime.scheduler import Scheduler

_MOST_REPEATS: Final = 10
_RANDOM_NAME: Final = re.compile(r"(?<![.\w])[0-9a-f]{16,}")
"""Ids of keys and names of reply queues keep the system's randomness, so they are not compared."""


class Entry(NamedTuple):
    """One line of the timeline."""

    seconds: float
    step: int
    """How many events the scheduler had run."""
    who: str
    what: str
    detail: str
    """Not compared: it may name temporary files and keys."""
    is_frame: bool

    def __str__(self) -> str:
        return f"{self.seconds:11.6f}  {self.who:<8} {self.what}  {self.detail}".rstrip()


class Timeline:
    """The entries of one run."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.entries: list[Entry] = []
        self.counts: Counter[str] = Counter()
        """How often the things happened that a run is there to try."""
        self.ended = False
        self.watch: Callable[[Entry], None] | None = None

    def note(self, what: str, detail: str = "", *, is_frame: bool = False) -> None:
        """Add an entry for the process that runs now."""
        if not self.ended:
            now = self._scheduler
            who = now.actor.machine.name if isinstance(now.actor, Process) else "*"
            self.entries.append(Entry(now.now, now.steps, who, what, detail, is_frame))
            if self.watch is not None:
                self.watch(self.entries[-1])

    def digest(self) -> str:
        """A hash that is equal for runs with the same events at the same times."""
        events = _RANDOM_NAME.sub("", repr([entry[:4] for entry in self.entries]))
        return hashlib.sha256(events.encode()).hexdigest()[:16]

    @contextmanager
    def with_logs(self, on_traceback: Callable[[BaseException], None]) -> Iterator[None]:
        """Take the product's logs. `on_traceback` gets the exceptions that it logs as errors."""
        logger = logging.getLogger(ROOT)
        level = logger.level
        handlers = [_LogHandler(self, on_traceback)]
        with patch.object(logger, "handlers", handlers), patch.object(logger, "propagate", False):
            logger.setLevel(logging.INFO)
            try:
                yield
            finally:
                logger.setLevel(level)


class TimelinePrinter:
    """Prints a timeline: by default without frames, and without a line's endless repeats."""

    def __init__(self, *, everything: bool) -> None:
        self._everything = everything
        self._printed: Counter[tuple[str, str, str]] = Counter()

    def show(self, entry: Entry) -> None:
        """Print an entry, unless it is left out."""
        if self._everything:
            self._print(str(entry))
        elif not entry.is_frame:
            self._printed[text := (entry.who, entry.what, entry.detail)] += 1
            if self._printed[text] < _MOST_REPEATS:
                self._print(str(entry))
            elif self._printed[text] == _MOST_REPEATS:
                self._print(f"{entry}  (only --frames shows its further repeats)")

    @staticmethod
    def _print(line: str) -> None:
        # The caller may be the product's code, which would take the error for one of its own.
        with suppress(BrokenPipeError):
            print(line, flush=True)


_HANDLERS_FAILURES: Final = ("a handler ", "a key function failed", "a message is rejected")


class _LogHandler(logging.Handler):
    def __init__(self, timeline: Timeline, on_traceback: Callable[[BaseException], None]) -> None:
        super().__init__()
        self._timeline = timeline
        self._on_traceback = on_traceback

    def emit(self, record: logging.LogRecord) -> None:
        event, fields = getattr(record, RECORD_FIELDS)
        text = " ".join([event, *(f"{name}={value}" for name, value in fields.items())])
        error = record.exc_info[1] if record.exc_info else None
        self._timeline.note(f"{record.levelname.lower()}:", f"{text} {error!r}" if error else text)
        is_bug = record.levelno >= logging.ERROR and not event.startswith(_HANDLERS_FAILURES)
        # A method that a stand-in lacks would otherwise pass for a handler's own failure.
        if error and (is_bug or isinstance(error, AttributeError)):
            self._on_traceback(error)
