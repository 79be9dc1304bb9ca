"""The log of a command that runs for long."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from ciphermq._common.telemetry.formats import ConsoleFormatter


@contextmanager
def logging_to_stderr() -> Iterator[None]:
    """Print CipherMQ's log while the block runs, unless the application's own handler does."""
    logger, handler = logging.getLogger("ciphermq"), logging.StreamHandler(sys.stderr)
    handler.setFormatter(ConsoleFormatter())
    former = logger.level
    logger.setLevel(former or logging.INFO)
    streams = [getattr(each, "stream", None) for each in (*logger.handlers, *logging.root.handlers)]
    if sys.stderr not in streams and sys.stdout not in streams:
        logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(former)
