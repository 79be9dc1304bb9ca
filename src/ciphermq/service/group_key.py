"""Watches that a service has the key of a group whose queue it consumes.

The broker admits every member to the queue, also one to which the owner has not given the key yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.receiving.group_keys import GroupKeys
from ciphermq.errors import CipherMQError
from ciphermq.protocol import ids

_POLL: Final = 1.0
"""Seconds between looks at whether a batch has shown that the key is missing."""

_log = get_logger("client")


class GroupKeyWatch:
    """Asks for the group's record while the key is missing: other members may take all batches."""

    def __init__(self, keys: GroupKeys, group: str, is_admitted: Callable[[], bool]) -> None:
        self._keys = keys
        self._group = group
        self._is_admitted = is_admitted

    def why_missing(self) -> str | None:
        """None if the service has the key. Any thread may ask."""
        if self._group in self._keys.opened:
            return None
        return f"the service lacks the key of the group {self._group}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Watch during the block."""
        self._keys.opened.discard(self._group)  # the service may have been removed meanwhile
        task = asyncio.create_task(self._watch())
        try:
            yield
        finally:
            task.cancel()

    async def _watch(self) -> None:
        while True:
            await self._until_opened()
            await asyncio.sleep(_POLL)

    async def _until_opened(self) -> None:
        backoff, logged = Backoff(), False
        while self.why_missing():
            with suppress(CipherMQError):  # the receiver reports a fault of this machine
                await self._keys.refresh(self._group)
            # One attempt may fall between the two records of an addition.
            await asyncio.sleep(pause := backoff.next())
            if pause >= _POLL and not logged and self.why_missing() and self._is_admitted():
                logged = True
                _log.warning(
                    "the service is not ready until the group's owner gives it the key: run "
                    "`ciphermq groups renew` there, after `ciphermq keys trust` if the service has "
                    "a new certificate key",
                    group=self._group,
                    owner=ids.group_owner(self._group),
                )
