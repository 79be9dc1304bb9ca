"""Checks that a service has the decryption key of each group whose queue it consumes.

The broker lets every member of a group consume from the group's queue, even if the group's owner
has not given that member the key yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from ciphermq._common.background import restarting
from ciphermq._common.hints import shell_words
from ciphermq._common.telemetry import get_logger
from ciphermq.client.client import Client
from ciphermq.client.connection.backoff import Backoff
from ciphermq.errors import CipherMQError
from ciphermq.protocol import ids

_POLL: Final = 1.0
"""Seconds between checks of whether the group's key has gone missing."""

_log = get_logger("client")


class GroupKeyWatch:
    """Keeps fetching a group's key record from the broker while the service lacks the group's key.

    The client also fetches the record when a batch for the group arrives. But we can't rely on
    that, because the group's other members may take all batches.
    """

    def __init__(self, client: Client, group: str, is_admitted: Callable[[], bool]) -> None:
        self._keys = client._unsealer.groups  # noqa: SLF001
        self._member = client.name
        self._group = group
        self._is_admitted = is_admitted

    def why_missing(self) -> str | None:
        """Return a reason for the readiness probe if the service lacks the group's key, or None if
        it has the key. Any thread may call this method.
        """
        if self._group in self._keys.opened:
            return None
        return f"the service lacks the key of the group {self._group}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Check for the group's key in a background task during the block."""
        # Forget that we have the group's key, so that it is checked again. The service may have
        # been removed from the group since the last check.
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
            # When the group's owner adds a member, the owner publishes two records one after the
            # other, and our fetch may fall between them. To avoid a needless warning in that case,
            # we warn only once the pause between fetches has grown to `_POLL`.
            await asyncio.sleep(pause := backoff.next())
            if pause >= _POLL and reason != logged and self.why_missing() and self._is_admitted():
                logged = reason
                _log.warning(f"the service waits for the key of {self._group}", reason=reason)

    def _advice(self) -> str:
        as_owner = f"--identity {shell_words(ids.group_owner(self._group))}"
        return (
            "the group's owner has not given it the key: run "
            f"`ciphermq groups renew {shell_words(self._group)} {as_owner}` there. If the service "
            "has a new certificate key, first run "
            f"`ciphermq keys trust {shell_words(self._member)} {as_owner}`"
        )
