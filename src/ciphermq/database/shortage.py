"""Closes a service's idle connections when PostgreSQL has reached its connection limit.

Otherwise the idle connections of one part of the service could lock the other parts out forever.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final
from weakref import WeakMethod

from ciphermq._common import clock
from ciphermq._common.process.process_mark import PerProcess
from ciphermq.database import failures

SERVICE_IDLE_CONNECTION: Final = 30.0  # limit
"""How long a service keeps an unused connection to PostgreSQL. The relay's and the Inbox's own
connections stay open.
"""

_QUEUED_LOGIN: Final = 5.0
"""After this many seconds, we assume that a login is waiting for a free connection. A pooler in
session mode that is at its limit doesn't refuse a new client. It answers that client's first
statement only after another client has left.
"""

_SLOT_RELEASE: Final = 0.1
"""Seconds to wait after closing a connection, until its server process has ended and no longer
counts towards the connection limit.
"""


class ConnectionShortage:
    """Closes the idle connections of one `DatabaseLogin` when the server is at its connection
    limit, so that a new connection can be made. Any thread may use this object.
    """

    def __init__(self) -> None:
        self._holders: set[WeakMethod[Callable[[], bool]]] = set()
        self._logins = PerProcess(dict[object, float])
        """The start time of each unfinished login. A parent's logins never end in its child."""

    @property
    def has_queued_login(self) -> bool:
        """Whether a login has taken so long that it probably waits for another connection to
        close.
        """
        beginnings = dict(self._logins.get()).values()
        return any(clock.source.monotonic() - each >= _QUEUED_LOGIN for each in beginnings)

    def release_for_queued_login(self) -> None:
        """Close idle connections if a login seems to be waiting for one of them to close. Whoever
        keeps idle connections must call this method regularly.
        """
        if self.has_queued_login:
            self._release()

    def on_refusal(self, release: Callable[[], bool]) -> None:
        """Register `release`, to be called when a login seems to have met the connection limit.

        `release` must be a bound method, and stays registered only while its object lives. It may
        close an idle connection, must return whether it does so, and must not block.
        """
        self._holders.add(WeakMethod(release, self._holders.discard))

    def connect[T](self, login: Callable[[], T]) -> T:
        """Call `login`. If that fails at the server's connection limit, and an idle connection can
        be closed, try once more.
        """
        try:
            with self._logging_in():
                return login()
        except Exception as error:
            if not self._frees_slot(error):
                raise
        clock.source.sleep(_SLOT_RELEASE)
        with self._logging_in():
            return login()

    async def connect_async[T](self, login: Callable[[], Awaitable[T]]) -> T:
        """Do what `connect` does, without blocking the event loop."""
        try:
            with self._logging_in():
                return await login()
        except Exception as error:
            if not self._frees_slot(error):
                raise
        await asyncio.sleep(_SLOT_RELEASE)
        with self._logging_in():
            return await login()

    def _frees_slot(self, error: Exception) -> bool:
        if not failures.may_lack_slot(error):
            return False
        # Don't retry after a timeout, because that would double the wait that the caller has
        # chosen.
        return self._release() and not failures.is_timeout(error)

    def _release(self) -> bool:
        freed = [release() for each in self._holders.copy() if (release := each())]
        return any(freed)

    @contextmanager
    def _logging_in(self) -> Iterator[None]:
        login = object()
        logins = self._logins.get()
        logins[login] = clock.source.monotonic()
        try:
            yield
        finally:
            del logins[login]
