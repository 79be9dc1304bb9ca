"""Makes a service and the web server around it end together."""

from __future__ import annotations

import asyncio
import os
import signal
import threading

from ciphermq._common.process.signals import noticing_signals
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import Unfinished
from ciphermq.service.runner import ServiceRunner

_log = get_logger("client")


async def wait_for_database(runner: ServiceRunner, task: asyncio.Task[None]) -> None:
    """Wait until the application can use the database. Raises if `task`, which runs the service,
    ends first.
    """
    signals: list[int] = []

    def stop(number: int) -> None:
        signals.append(number)
        runner.stop()

    # A web server doesn't act on a signal until its start-up has ended, so we handle signals during
    # this wait.
    with noticing_signals(stop):
        await asyncio.wait((task, runner.opened), return_when=asyncio.FIRST_COMPLETED)
    if not task.done():
        return
    task.result()
    if signals and os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
        # A signal has stopped this gunicorn worker during its start-up. If we raised an error,
        # gunicorn would take that for a failed start and shut down altogether, even during a
        # reload. So we end the process by SIGTERM, as uvicorn's worker does when it is stopped.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
    raise Unfinished("the service was stopped while it waited for its database")


def end_after_failure(task: asyncio.Task[None]) -> None:
    """End the web server if the service's run has failed."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("the service has failed", exc_info=error)
        if threading.current_thread() is threading.main_thread():
            signal.raise_signal(signal.SIGTERM)
