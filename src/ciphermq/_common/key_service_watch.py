"""Periodically reruns the commands that fetch secrets, to detect an outage of the key service.

A running process has its secrets in memory. Without this check, an outage would only show when the
process next tries to start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Final

from ciphermq._common import clock
from ciphermq._common.key_service import fetch_secret
from ciphermq._common.process.threads import in_daemon_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import KeyServiceFailed

KEY_SERVICE_CHECK: Final = 3600.0  # limit
"""How often a process reruns the commands that fetch its secrets, to notice an outage."""

KEY_SERVICE_RETRY: Final = 60.0  # limit
"""Seconds before a failed check of the key service is repeated. An error is logged only if the
second check fails too.
"""

_log = get_logger("key_service")


class KeyServiceWatch:
    """Checks that `commands`, a mapping from setting names to commands, still yield secrets."""

    def __init__(self, commands: Mapping[str, str]) -> None:
        self.commands = commands
        self.faults: dict[str, str | None] = dict.fromkeys(commands)
        """For each setting, why its command failed at the last check, or None if it worked."""
        self._checked_at = clock.source.monotonic()

    @property
    def is_due(self) -> bool:
        """Whether at least `KEY_SERVICE_CHECK` seconds have passed since the last check began."""
        return clock.source.monotonic() - self._checked_at >= KEY_SERVICE_CHECK

    async def run(self) -> None:
        """Check every hour, until cancelled."""
        while True:
            await asyncio.sleep(KEY_SERVICE_CHECK)
            await self.check()

    async def check(self) -> bool:
        """Run each command, log the failures, and return whether all commands work."""
        self._checked_at = clock.source.monotonic()
        for setting, before in self.faults.items():
            fault = await self._fault(setting)
            if fault and not before:
                # The key service may only be restarting, so try once more before logging an error.
                await asyncio.sleep(KEY_SERVICE_RETRY)
                fault = await self._fault(setting)
            self.faults[setting] = fault
            if fault:
                _log.error(
                    "the key service fails: this process keeps running, but a restart would fail",
                    reason=fault,
                )
            elif before:
                _log.info("the key service works again", setting=setting)
        return not any(self.faults.values())

    async def _fault(self, setting: str) -> str | None:
        try:
            # A daemon thread is used so that a hanging command doesn't delay the process's exit.
            await in_daemon_thread(partial(fetch_secret, self.commands[setting], setting))
        except KeyServiceFailed as error:
            return str(error)
        return None
