"""Ends a worker's process even if the application's threads or child processes hang.

Before Python exits, it waits for every thread and process pool. A worker with a hung job would thus
stay alive after it has given up its queues, and its supervisor would never restart it.
"""

from __future__ import annotations

import atexit
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ciphermq._common import limits
from ciphermq._common.process import threads
from ciphermq._common.telemetry import get_logger
from ciphermq.cli.common.logs import logging_to_stderr

_NAME: Final = "ciphermq exit"
_FLUSH_TIMEOUT: Final = 3.0
"""Seconds for flushing the logs. A hung thread may hold a log handler's lock."""

_log = get_logger("client")


@contextmanager
def forcing_exit_if_hung() -> Iterator[None]:
    """Call `force_exit_if_hung` after the block, with the status that its outcome stands for."""
    status = 1
    try:
        yield
        status = 0
    except SystemExit as request:
        status = request.code if isinstance(request.code, int) else int(request.code is not None)
        raise
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
        raise
    finally:
        force_exit_if_hung(status)


def force_exit_if_hung(status: int) -> None:
    """Make the process end with `status` if Python's exit hangs. Call this just before the exit.

    Nothing happens until the interpreter really exits, so a caller may still catch `SystemExit`.
    """
    ExitWatchdog(status).start()


class ExitWatchdog:
    """Follows the interpreter's exit, and cuts it short if it waits for threads or children."""

    def __init__(self, status: int) -> None:
        self._status = status
        self._exiting = threading.Event()
        self._threads_have_ended = threading.Event()
        self._is_hung = threading.Event()
        self._watcher = threads.Thread(target=self._watch, name=_NAME, daemon=True)

    def start(self) -> None:
        """Start the threads now, because Python starts none once the exit has begun."""
        # The public `atexit` runs its functions only after the wait for threads. The private hook
        # runs before that wait, and is the one that `concurrent.futures` uses.
        threading._register_atexit(self._exiting.set)  # type: ignore[attr-defined]  # noqa: SLF001
        atexit.register(self._threads_have_ended.set)
        self._watcher.start()
        threads.Thread(target=self._exit_if_hung, name=_NAME, daemon=True).start()

    def _watch(self) -> None:
        self._exiting.wait()
        time.sleep(limits.SERVICE_EXIT_GRACE)
        children = multiprocessing.active_children()
        if self._threads_have_ended.is_set() and all(each.daemon for each in children):
            return  # only the application's `atexit` functions take long, and they may finish
        self._is_hung.set()
        names = [each.name for each in threading.enumerate()] + [each.name for each in children]
        _log_and_flush([name for name in names if not name.startswith(("ciphermq", "MainThread"))])

    def _exit_if_hung(self) -> None:
        self._is_hung.wait()
        try:
            self._watcher.join(_FLUSH_TIMEOUT)
            # A child would otherwise go on with a job that another worker is about to retry.
            for child in multiprocessing.active_children():
                child.kill()
        finally:
            os._exit(self._status)


def _log_and_flush(names: list[str]) -> None:
    with logging_to_stderr():
        _log.warning(
            "threads or child processes are still running, so the process exits without them",
            running=names,
        )
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # the stream is missing or closed
            stream.flush()
