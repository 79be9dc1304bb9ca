"""Reports a broker's start to systemd, and waits for a PostgreSQL or RabbitMQ that is late.

systemd fails ``systemctl start`` if a broker exits before it has reported its start. That is right
for a wrong password, but a database that is still booting is no fault of the broker. Without
systemd, the broker exits in both cases, and leaves the retries to whoever has started it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from ciphermq._common import systemd
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CatalogError, CipherMQError, ClusterError, Unavailable

_RETRY_DELAY: Final = 2.0
"""Seconds between two attempts to start, as between the unit's restarts."""

_log = get_logger("server")


class SupervisedStart:
    """The attempts to start one broker, until that broker listens."""

    def __init__(self, *, may_wait: bool) -> None:
        self._may_wait = may_wait and systemd.is_listening() and systemd.supervises_this_process()
        self._reason = ""

    def report_listening(self) -> None:
        """Report the start, and clear the reason for the wait from ``systemctl status``."""
        self._may_wait = False
        systemd.notify("READY=1\nSTATUS=" if self._reason else "READY=1")

    def retries_after(self, error: CipherMQError) -> bool:
        """Return whether the broker makes another attempt after `error`, instead of exiting."""
        while isinstance(error.__cause__, CipherMQError):
            error = error.__cause__
        if isinstance(error, CatalogError | ClusterError):
            return self._may_wait and error.is_outage
        # A RabbitMQ node accepts connections before its queues have a quorum.
        return self._may_wait and isinstance(error, Unavailable)

    async def wait(self, error: CipherMQError, stop: asyncio.Event) -> None:
        """Report the start and `error`, and wait until the next attempt is due or `stop` is set."""
        # The error may quote a server, and systemd would read a second line as another command.
        reason = " ".join(str(error).split())
        if reason != self._reason:
            self._reason = reason
            _log.warning("the broker can't start yet, and keeps trying", reason=reason)
        systemd.notify(f"READY=1\nSTATUS=Not listening yet: {reason}")
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), _RETRY_DELAY)
