"""The logger that all packages use: it logs an event's description with structured fields.

It is built on the standard library's loggers and leaves their global configuration alone, so an
application that embeds the client keeps its own. Without any handler, warnings and errors go to
standard error and the rest is dropped, as is usual in Python.

This module keeps secrets out of all logs: fields whose names suggest a secret or a payload are
hidden, and bytes are shown by their length unless they are as short as an id. An exception is
logged without its local variables.

Logging never raises, whatever the application's handlers and filters do.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from ciphermq._common import local_variables
from ciphermq._common.escaping import printable
from ciphermq._common.telemetry import sentry
from ciphermq._common.telemetry.record import RECORD_FIELDS
from ciphermq._common.telemetry.tracebacks import format_error

ROOT: Final = "ciphermq"

_HIDDEN: Final = re.compile(r"passphrase|password|secret|token|private|payload|plaintext|pin$")
_LONGEST_ID: Final = 32
_LONGEST_TEXT: Final = 2000
_CALLER: Final = 3
"""The `stacklevel` that makes a record name the code that called `Logger`, not this module."""

_enabling_blocks: set[object] = set()
"""An object for each open `keeping_loggers_enabled` block."""


class Logger:
    """Logs events with fields to a logger of the standard library."""

    __slots__ = ("_fields", "_logger")

    def __init__(self, logger: logging.Logger, fields: Mapping[str, Any]) -> None:
        """Wrap `logger`, and add `fields` to every event."""
        self._logger = logger
        self._fields = fields

    def debug(self, event: str, **fields: Any) -> None:
        self._log(logging.DEBUG, event, fields)

    def info(self, event: str, **fields: Any) -> None:
        self._log(logging.INFO, event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        """Log an event that needs attention. An exception in `exc_info` adds its traceback."""
        self._log(logging.WARNING, event, fields)

    def error(self, event: str, **fields: Any) -> None:
        """Log a failure. Pass an exception as `exc_info` to log its traceback."""
        self._log(logging.ERROR, event, fields)

    def critical(self, event: str, **fields: Any) -> None:
        """Log an error that ends the program. An exception in `exc_info` adds its traceback."""
        self._log(logging.CRITICAL, event, fields)

    def exception(self, event: str, **fields: Any) -> None:
        """Log an `error` with the traceback of the current exception."""
        self._log(logging.ERROR, event, {"exc_info": True, **fields})

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802 - as the standard library spells it
        if self._logger.disabled and _enabling_blocks:
            self._logger.disabled = False
        return self._logger.isEnabledFor(level)

    def _log(self, level: int, event: str, fields: dict[str, Any]) -> None:
        if not self.isEnabledFor(level):
            return
        error = fields.pop("exc_info", None)
        if isinstance(error, bool):
            error = sys.exception() if error else None
        exc_info = None
        if error is not None:
            local_variables.remove_from(error)
            exc_info = (type(error), error, error.__traceback__)
        cleaned = {
            key: clean(key, value) for key, value in (*self._fields.items(), *fields.items())
        }
        # Escape control characters. The fields may hold text from the broker or a sender, and the
        # application's log handlers write it unchanged, so a line feed in it could forge a log
        # line.
        text = printable("".join(f" {key}={value}" for key, value in cleaned.items()))
        # Error trackers group log records by their format string, so the event's fixed text is used
        # as the format string. The fields are passed as an argument, because untrusted text in them
        # may contain a per cent sign.
        form = printable(event).replace("%", "%%") + "%s"
        extra = {RECORD_FIELDS: (event, cleaned)}
        try:
            with sentry.hiding_payloads():
                self._logger.log(
                    level, form, text, extra=extra, exc_info=exc_info, stacklevel=_CALLER
                )
        except Exception as failure:  # noqa: BLE001 - a log handler can raise anything
            # One of the application's handlers or filters has raised, so later handlers never got
            # the record. Print it to standard error instead.
            record = logging.LogRecord(self._logger.name, level, "", 0, form, (text,), exc_info)
            reason = format_error(failure, None, chain=False)
            setattr(record, RECORD_FIELDS, (event, cleaned | {"log_handler_failed": reason}))
            _print(record)


def get_logger(area: str, **fields: Any) -> Logger:
    """Return the logger ``ciphermq.<area>``, which adds `fields` to every event."""
    return Logger(logging.getLogger(f"{ROOT}.{area}"), fields)


@contextmanager
def keeping_loggers_enabled() -> Iterator[None]:
    """Enable each of CipherMQ's loggers again when it is used during the block.

    `fileConfig` and `dictConfig` disable all existing loggers by default, and Alembic's stock
    env.py calls `fileConfig`. An application may migrate at any time, so enabling the loggers once
    would not be enough. Levels, filters and handlers stay as the application has set them.
    """
    block = object()
    _enabling_blocks.add(block)
    try:
        yield
    finally:
        _enabling_blocks.remove(block)


def clean(key: str, value: Any) -> Any:
    """Return `value` in a form that is safe to log: no secrets or payloads, and long text cut."""
    if _HIDDEN.search(key.lower()):
        return "(hidden)"
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).hex() if len(value) <= _LONGEST_ID else f"({len(value)} bytes)"
    if isinstance(value, Mapping):
        return {str(name): clean(str(name), member) for name, member in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [clean(key, member) for member in value]
    text = str(value)
    return text if len(text) <= _LONGEST_TEXT else text[:_LONGEST_TEXT] + "…"


def _print(record: logging.LogRecord) -> None:
    # Printing can fail: standard error may be closed, or be a pipe without a reader. Celery also
    # redirects it to a log handler, which may raise.
    with suppress(Exception):
        from ciphermq._common.telemetry.formats import (
            ConsoleFormatter,  # imported late: most programs never need it
        )

        if sys.stderr is not None:
            print(ConsoleFormatter().format(record), file=sys.stderr, flush=True)


class _LastResort(logging.Handler):
    """Writes warnings and errors to standard error in a program that has not set up any logging.

    Python's own last-resort handler would do so too, but would pass a peer's control characters to
    the terminal. A program that disables that handler (`logging.lastResort`) disables this one as
    well.
    """

    def emit(self, record: logging.LogRecord) -> None:
        if logging.lastResort is not None and not self._is_handled(record.name):
            _print(record)

    def _is_handled(self, name: str) -> bool:
        logger: logging.Logger | None = logging.getLogger(name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return True
            logger = logger.parent if logger.propagate else None
        return False


logging.getLogger(ROOT).addHandler(_LastResort(logging.WARNING))
