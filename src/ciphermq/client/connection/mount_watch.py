"""Watches a read-only identity's mounted files and its state directory while a client runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ciphermq._common import limits
from ciphermq._common.process.threads import in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.alerts import ClientAlerts
from ciphermq.errors import CipherMQError
from ciphermq.identity.identity import Identity

_log = get_logger("client")


class MountWatch:
    """Reloads a read-only identity's files, such as a Kubernetes Secret, when they are replaced.

    Raises an alert while those files or the identity's writable state directory are unusable.
    """

    def __init__(
        self, identity: Identity, alerts: ClientAlerts, publish: Callable[[], Awaitable[None]]
    ) -> None:
        """`publish` gives the broker the newly loaded CRL and key record."""
        self._identity = identity
        self._alerts = alerts
        self._publish = publish
        self._loaded: object = None
        self._published: object = None
        self._faults: dict[str, str | None] = {}

    async def run(self) -> None:
        """Check the mount and the state directory every few seconds, until cancelled."""
        directory = self._identity.directory
        while True:
            await self._note("state_directory", await in_thread(directory.state_warning))
            await asyncio.sleep(limits.TRUST_POLL)
            await self._note("mount", await in_thread(self._load))
            if self._published != self._loaded:
                try:
                    await self._publish()
                    self._published = self._loaded
                except (CipherMQError, OSError) as error:
                    _log.debug("the mount's new files are not published yet", error=str(error))

    def _load(self) -> str | None:
        """Load the files if they have changed. Return what is wrong with them, or None."""
        try:
            # Note the files' inodes and change times before reading the files. If the files are
            # replaced while we read, the next check then sees a change.
            stamps = self._identity.directory.stamps()
            if stamps != self._loaded and self._identity.refresh():
                _log.info("loaded the mount's new files", client=self._identity.name)
        except (CipherMQError, OSError) as error:
            return f"the new files in {self._identity.path} can't be used: {error}"
        self._loaded = stamps
        return None

    async def _note(self, name: str, fault: str | None) -> None:
        before, self._faults[name] = self._faults.get(name), fault
        if fault and not before:
            _log.error(fault, alert=name)
        elif before and not fault:
            _log.info("the alert has ended", alert=name)
        await self._alerts.set(name, active=fault is not None)
