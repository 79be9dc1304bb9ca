"""Runs a service as a process's main work, and reports the service's start and stop to systemd.

Only the commands do this. A program that calls `Service.run` or `Service.lifespan` may have other
parts, so it must decide by itself when it has started.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from ciphermq._common import systemd
from ciphermq._common.process.signals import stopping_on_signals
from ciphermq.errors import ListenFailed, UsageError

if TYPE_CHECKING:
    from ciphermq.identity.identity import Identity
    from ciphermq.service.service import Service

# ruff: noqa: SLF001 - a service shows its runner only to the commands and to `ciphermq.testing`

_DATABASE_WAIT: Final = 5.0
"""For how many seconds the start waits until the database is open and `on_start` has run.

An error in that time fails ``systemctl start``. Afterwards the service counts as started anyway,
because a late database is no fault of the service.
"""

_CLOSING_TIME: Final = 120.0
"""The seconds that a stopping service gets after its last call, to ack and to close."""


async def run_until_signal(
    service: Service,
    *,
    http: str | None,
    url: str | None,
    database: str | None = None,
    identity: Identity | None = None,
    **options: Any,
) -> None:
    """Run `service` until SIGTERM or Ctrl-C. `options` are passed to `connect`."""
    # A call that waits for a database connection can begin just as another call reaches its
    # timeout. So a stop can take two timeouts.
    longest_timeout = max((each.timeout for each in service._handlers.values()), default=0)
    stop_microseconds = round((2 * longest_timeout + _CLOSING_TIME) * 1e6)

    def stop() -> None:
        # Ask for the time in the signal handler, because a job may be blocking the event loop.
        systemd.notify(f"STOPPING=1\nEXTEND_TIMEOUT_USEC={stop_microseconds}")
        runner.stop()

    def report_start(*_: object) -> None:
        timer.cancel()
        # A service that has failed may need a while to close, and has not started.
        if not runner.is_ending:
            systemd.notify("READY=1")

    with service._running(database, identity, url, **options) as runner, stopping_on_signals(stop):
        timer = asyncio.get_running_loop().call_later(_DATABASE_WAIT, report_start)
        runner.opened.add_done_callback(report_start)
        try:
            await runner.run(http)
        except UsageError as error:
            # The unit isn't restarted after the status of a `UsageError`. But a taken port may
            # become free, and a network interface may get its address late in the boot.
            if isinstance(error.__cause__, ListenFailed) and systemd.supervises_this_process():
                raise ListenFailed(str(error)) from error
            raise
        finally:
            timer.cancel()
