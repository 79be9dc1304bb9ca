"""Logs that the disk is full, and that it has space again."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from ciphermq._common.telemetry import get_logger

_STEADY: Final = 10.0
"""Seconds without a refused batch after which the disk counts as free again. One successful write
is not enough, because on a nearly full disk some writes succeed and others don't.
"""

_log = get_logger("engine")


class DiskSpaceLog:
    """Logs when the disk is full and when it has space again, rather than each refused batch."""

    def __init__(self, directory: Path) -> None:
        self.short = False
        """Whether batches were refused because the disk is full, and it has not recovered yet."""
        self._directory = directory
        self._refused = 0
        self._timer: asyncio.TimerHandle | None = None

    def refused(self, batches: int, why: Exception) -> None:
        """Count `batches` batches that a full disk has refused, and log the first such refusal."""
        self._refused += batches
        self.stop()
        if not self.short:
            self.short = True
            _log.error(
                "the disk is full: nothing new is stored",
                directory=str(self._directory),
                reason=str(why),
            )

    def stored(self) -> None:
        """Note that a batch was stored, or would fit, after the disk was reported as full."""
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(_STEADY, self._log_recovery)

    def _log_recovery(self) -> None:
        self._timer = None
        self.short = False
        _log.warning(
            "the disk has space again: new messages are stored",
            directory=str(self._directory),
            refused_batches=self._refused,
        )
        self._refused = 0

    def stop(self) -> None:
        """Cancel the pending log line that the disk has space again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
