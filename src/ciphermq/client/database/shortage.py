"""Frees a service's idle connections when PostgreSQL has no slot for a further one.

Otherwise the idle connections of one part could lock the other parts out forever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar
from weakref import WeakMethod

from ciphermq._common import clock
from ciphermq.client.database import failures

T = TypeVar("T")

SERVICE_IDLE_CONNECTION: Final = 30.0  # limit
"""How long a service keeps an unused connection to PostgreSQL, except its relay's and its
Inbox's."""

_SLOT_RELEASE: Final = 0.1
"""Seconds for the server's process of a closed connection to end, which frees its slot."""


class ConnectionShortage:
    """Is shared by all who connect with one login. Any thread may call it."""

    def __init__(self) -> None:
        self._holders: set[WeakMethod[Callable[[], bool]]] = set()

    def on_refusal(self, release: Callable[[], bool]) -> None:
        """Call a method after each refusal, while its object lives. The method must not block, and
        returns whether it frees a slot."""
        self._holders.add(WeakMethod(release, self._holders.discard))

    def connect(self, login: Callable[[], T]) -> T:
        """Call `login`, and once more if its refusal has freed a slot."""
        try:
            return login()
        except Exception as error:
            if not self._frees_slot(error):
                raise
        clock.source.sleep(_SLOT_RELEASE)
        return login()

    async def connect_async(self, login: Callable[[], Awaitable[T]]) -> T:
        """Do what `connect` does, without blocking the event loop."""
        try:
            return await login()
        except Exception as error:
            if not self._frees_slot(error):
                raise
        await asyncio.sleep(_SLOT_RELEASE)
        return await login()

    def _frees_slot(self, error: Exception) -> bool:
        if not failures.may_lack_slot(error):
            return False
        freed = [release() for each in self._holders.copy() if (release := each())]
        # A second wait would double the timeout that the caller has chosen.
        return any(freed) and not failures.is_timeout(error)
