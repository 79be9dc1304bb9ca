"""Formats log records: as JSON for files, as text for the console."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Final

from ciphermq._common.escaping import printable
from ciphermq._common.telemetry.message_log import MessageEvent, escape, lines
from ciphermq._common.telemetry.record import NOTES, RECORD_FIELDS
from ciphermq._common.telemetry.tracebacks import format_error

_TEXT: Final = "ciphermq_text"
"""The attribute of a `logging.LogRecord` that caches its formatted text."""
_RESERVED: Final = frozenset({"timestamp", "level", "logger", "message", "exception"})


class JsonFormatter(logging.Formatter):
    """Formats a log record as one line of JSON, or as one line for each `MessageEvent` in it."""

    def format(self, record: logging.LogRecord) -> str:
        # The text is cached, because a record is formatted several times. A rotating file formats
        # it twice, first only to learn its size, and there may be several files.
        text: str | None = getattr(record, _TEXT, None)
        if text is None:
            notes: list[MessageEvent] | None = getattr(record, NOTES, None)
            text = self._line(record) if notes is None else lines(notes)
            record.__dict__[_TEXT] = text
        return text

    def _line(self, record: logging.LogRecord) -> str:
        message, fields = parts(record)
        line: dict[str, object] = {
            "timestamp": _timestamp(record),
            "level": record.levelname,
            "logger": record.name,
            "message": message,
        }
        # A field named like one of the line's own keys, such as "level", gets an underscore, so
        # that it can't overwrite that key.
        line.update({f"{key}_" if key in _RESERVED else key: fields[key] for key in fields})
        if traceback := traceback_of(record):
            line["exception"] = traceback
        return escape(json.dumps(line, ensure_ascii=False, default=str))


class ConsoleFormatter(logging.Formatter):
    """Formats a record as ``12:30:01 warning  message  key=value``, safe to show on a terminal."""

    def format(self, record: logging.LogRecord) -> str:
        message, fields = parts(record)
        if not hasattr(record, RECORD_FIELDS) and not record.name.startswith("ciphermq."):
            fields = {"logger": record.name}
        time = datetime.fromtimestamp(record.created, UTC).astimezone().strftime("%H:%M:%S")
        text = f"{time} {record.levelname.lower():<8} {printable(message)}"
        text += "".join(f"  {key}={printable(str(value))}" for key, value in fields.items())
        # A traceback may quote untrusted text. So it is indented, and none of its lines can pass
        # for another log event.
        traceback = traceback_of(record).splitlines()
        return "\n".join([text, *(f"  {printable(line)}" for line in traceback)])


def parts(record: logging.LogRecord) -> tuple[str, dict[str, object]]:
    """Return a log record's text and its fields. Records of other libraries have no fields."""
    parts: tuple[str, dict[str, object]] | None = getattr(record, RECORD_FIELDS, None)
    return parts if parts is not None else (record.getMessage(), {})


def traceback_of(record: logging.LogRecord) -> str:
    """Return the record's formatted exception and traceback, or "" if it has none."""
    _, error, frames = record.exc_info or (None, None, None)
    if error is not None and not record.exc_text:
        record.exc_text = format_error(error, frames)
    return record.exc_text or ""


def _timestamp(record: logging.LogRecord) -> str:
    moment = datetime.fromtimestamp(record.created, UTC)
    return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")
