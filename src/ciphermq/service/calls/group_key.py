"""Watches that a service has the key of a group whose queue it consumes.

The broker admits every member to the queue, even a member to which the owner has not given the key
yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from ciphermq._common.background import restarting
from ciphermq._common.telemetry import get_logger
from ciphermq.client.client import Client
from ciphermq.client.connection.backoff import Backoff
from ciphermq.errors import CipherMQError
from ciphermq.protocol import ids

_POLL: Final = 1.0
"""Seconds between checks of whether the group's key has gone missing."""

_log = get_logger("client")


class GroupKeyWatch:
    """Keeps fetching the group's record while the key is missing. Waiting for a batch to trigger
    the fetch is not enough, since other members may take all batches.
    """

    def __init__(self, client: Client, group: str, is_admitted: Callable[[], bool]) -> None:
        self._keys = client._unsealer.groups  # noqa: SLF001
        self._member = client.name
        self._group = group
        self._is_admitted = is_admitted

    def why_missing(self) -> str | None:
        """Return the reason if the service lacks the key, or None if it has it. Any thread may call
        this.
        """
        if self._group in self._keys.opened:
            return None
        return f"the service lacks the key of the group {self._group}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Watch the key in a background task during the block."""
        # Check the key anew, because the service may have been removed from the group meanwhile.
        self._keys.opened.discard(self._group)
        task = asyncio.create_task(restarting(self._watch))
        try:
            yield
        finally:
            task.cancel()

    async def _watch(self) -> None:
        while True:
            await self._until_opened()
            await asyncio.sleep(_POLL)

    async def _until_opened(self) -> None:
        backoff, logged = Backoff(), ""
        while self.why_missing():
            try:
                reason = await self._keys.refresh(self._group) or self._advice()
            except CipherMQError as error:
                reason = str(error)
            # Adding a member publishes two records, and one attempt may fall between them. So we
            # log only after the backoff has grown.
            await asyncio.sleep(pause := backoff.next())
            if pause >= _POLL and reason != logged and self.why_missing() and self._is_admitted():
                logged = reason
                _log.warning(f"the service waits for the key of {self._group}", reason=reason)

    def _advice(self) -> str:
        as_owner = f"--identity {ids.group_owner(self._group)}"
        return (
            f"the group's owner has not given it the key: run `ciphermq groups renew {self._group} "
            f"{as_owner}` there. If the service has a new certificate key, first run `ciphermq "
            f"keys trust {self._member} {as_owner}`"
        )
