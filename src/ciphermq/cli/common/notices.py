"""Tells the user when a command starts and stops waiting for the broker or a hardware token.

The client library logs these events, but most commands don't show a log. So this module prints them
to standard error.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ciphermq.cli.common.output import printable

_LOGGERS: Final = ("ciphermq.client.token", "ciphermq.client.connection")


class _NoticeHandler(logging.Handler):
    """Prints a log record to standard error like the command's other messages."""

    def emit(self, record: logging.LogRecord) -> None:
        from ciphermq._common.telemetry.record import RECORD_FIELDS

        event, fields = getattr(record, RECORD_FIELDS)
        reason = f": {fields['reason']}" if "reason" in fields else ""
        notify(f"{event}{reason}")


@contextmanager
def printing_notices() -> Iterator[None]:
    """Within the block, print when the client starts or stops waiting for a token or the broker.

    Nothing else would tell the user why the command has stalled.
    """
    handler = _NoticeHandler()
    loggers = [logging.getLogger(name) for name in _LOGGERS]
    former = [logger.level for logger in loggers]
    for logger in loggers:
        logger.setLevel(logging.INFO)
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger, level in zip(loggers, former, strict=True):
            logger.removeHandler(handler)
            logger.setLevel(level)


def notify(text: str) -> None:
    """Print a line to standard error, escaped because it may quote text from a broker."""
    # Sending and receiving must go on when standard error has no reader any more.
    with suppress(OSError):
        print(printable(f"ciphermq: {text}"), file=sys.stderr, flush=True)
