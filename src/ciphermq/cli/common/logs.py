"""Sets up logging for long-running commands."""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from ciphermq._common.telemetry.formats import ConsoleFormatter
from ciphermq._common.telemetry.logger import ROOT, get_logger, keeping_loggers_enabled


@contextmanager
def logging_to_stderr() -> Iterator[None]:
    """Print CipherMQ's log during the block, unless one of the application's handlers prints it."""
    logger, handler = logging.getLogger(ROOT), _console()

    def is_not_printed(record: logging.LogRecord) -> bool:
        # This is checked for each record, because an application may set up its logging at any
        # time.
        streams = [_stream_of(each, record) for each in _handlers_of(record) if each is not handler]
        return sys.stderr not in streams and sys.stdout not in streams

    former = logger.level
    # A command logs from INFO, unless the application has chosen a level. WARNING on the root
    # logger is no such choice, because it is Python's default.
    if not former and logging.root.level in (logging.INFO, logging.WARNING):
        logger.setLevel(logging.INFO)
    handler.addFilter(is_not_printed)
    logger.addHandler(handler)
    try:
        with keeping_loggers_enabled():
            yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(former)


@contextmanager
def showing_application_log(*, keeps_level: bool = False) -> Iterator[None]:
    """Print what an application logs at INFO and above, unless it sets up logging itself.

    This uses `logging.lastResort`, because a handler on the root logger would make the
    application's `logging.basicConfig` do nothing. Set `keeps_level` if the application has
    already chosen the root logger's level.
    """
    # Output to a pipe is buffered, so the lines of `print` could otherwise appear hours later.
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    former = logging.lastResort, logging.root.level
    logging.lastResort = _console()
    if logging.root.level == logging.WARNING and not keeps_level:
        logging.root.setLevel(logging.INFO)
    try:
        yield
    finally:
        logging.lastResort = former[0]
        logging.root.setLevel(former[1])


def log_service_failure(error: Exception) -> None:
    """Log `error` for the application's log handlers and error tracker, without printing it.

    The command prints the error itself.
    """
    logger = logging.getLogger(ROOT)
    handler = logging.NullHandler()  # without any handler, the record would be printed
    logger.addHandler(handler)
    try:
        with keeping_loggers_enabled():
            get_logger("client").error("the service has failed", exc_info=error)
    finally:
        logger.removeHandler(handler)


def _stream_of(handler: logging.Handler, record: logging.LogRecord) -> object:
    """Return a standard handler's stream, or the stream to which a `RichHandler` will write
    `record`. Return None for any other handler, and for a `RichHandler` that may drop the record.
    """
    if (stream := getattr(handler, "stream", None)) is not None:
        return stream
    console = getattr(handler, "console", None)
    # We don't call the handler's filters, because a filter may have state, such as a rate limit.
    if record.levelno < handler.level or handler.filters or getattr(console, "quiet", False):
        return None
    return getattr(console, "file", None)


def _handlers_of(record: logging.LogRecord) -> Iterator[logging.Handler]:
    """Yield the handlers to which the record's logger and its ancestors pass `record`."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _console() -> logging.Handler:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(ConsoleFormatter())
    return handler
