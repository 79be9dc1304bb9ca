"""The client that a process's Kombu connections share.

Celery opens a Kombu connection for the results of each thread, and leaves it to the garbage
collector. With a client for each, a web server that starts a thread for each request would use up
the connections that the broker allows an identity, and would load the identity's keys every time.
So Kombu connections with the same broker and identity share one client, its thread and its socket.
The last one to leave closes it.

There is no lock here: one that was made before gevent or eventlet patched `threading` would block
all greenlets. A client's members change in its own thread only.
"""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Callable, Hashable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from ciphermq._common import limits
from ciphermq.client import connecting
from ciphermq.client.client import Client
from ciphermq.client.environment import HOME_VARIABLE, IDENTITY_VARIABLE, URL_VARIABLE
from ciphermq.client.sync.loop import called, running_loop
from ciphermq.errors import UsageError
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.connection import ConnectionSettings
from ciphermq.kombu.keepalive import KeepAlive

_FULL: Final = limits.MAX_CONSUMERS_PER_CONNECTION // 2
"""Consumers at which a client takes no more members. The rest of the broker's limit is for
keep-alive consumers, and for those that the members start later."""


class Member(Protocol):
    """A Kombu connection, as its client sees it."""

    @property
    def load(self) -> int:
        """How many consumers it has, or is expected to start."""

    async def finish(self) -> None:
        """Wait for what it is sending, and requeue its unsettled messages."""


class SharedClient:
    """A connected client with its thread. It belongs to the process that made it."""

    def __init__(
        self,
        settings: ConnectionSettings,
        connect_timeout: float,
        first: Member,
        on_close: Callable[[], None],
    ) -> None:
        self._on_close = on_close
        self._members = {first}
        self.loop = running_loop()
        try:
            self.client = self.loop.run(_connect(settings, connect_timeout))
        except BaseException:
            self.loop.stop()
            raise
        self.keep_alive = KeepAlive(self.client)
        # Celery leaves its pooled connections open, and the broker would take the end of the
        # process for a crash.
        atexit.register(self._at_exit)
        celery_hooks.at_pool_process_exit(self._at_exit)

    def join(self, member: Member) -> bool:
        """Add a member; False if it needs a client of its own."""
        with suppress(UsageError):  # the last member has just left
            return self.loop.run(called(self._join, member))
        return False

    def _join(self, member: Member) -> bool:
        # While the broker is unavailable, a new connection must fail as usual: health checks
        # rely on that.
        if not self._members or not self.client.connected:
            return False
        if sum(each.load for each in self._members) >= _FULL:
            return False
        self._members.add(member)
        return True

    async def leave(self, member: Member) -> bool:
        """Remove a member. Returns whether it was the last, which ends the client."""
        try:
            await member.finish()
        finally:
            last = self._members == {member}
            self._members.discard(member)
            if last:
                atexit.unregister(self._at_exit)
                self._on_close()
                await self._close()
        return last

    async def _close(self) -> None:
        try:
            await self.client.close()
        finally:
            # Not at once: the caller's task must end before the loop does.
            if (task := asyncio.current_task()) is not None:
                task.add_done_callback(lambda _: self.loop.stop())

    def _at_exit(self, **_: object) -> None:
        with suppress(UsageError):  # it is closed, or this is a forked child
            if self.loop.run(self._leave_all()):
                self.loop.join()

    async def _leave_all(self) -> bool:
        return any([await self.leave(member) for member in list(self._members)])


async def _connect(settings: ConnectionSettings, connect_timeout: float) -> Client:
    client = await connecting.connect(
        settings.url,
        identity=settings.identity,
        connect_timeout=connect_timeout,
        request_timeout=min(settings.timeout, limits.REQUEST_TIMEOUT),
        send_timeout=settings.timeout,
    )
    try:
        # Messages are sealed for this identity, too, before it receives any.
        await client.register_key()
    except BaseException as error:
        await client.close(error)
        raise
    return client


_clients: dict[Hashable, Future[SharedClient]] = {}
"""The newest client for each key. Threads that come while it connects wait for that attempt."""


def join(member: Member, settings: ConnectionSettings, connect_timeout: float) -> SharedClient:
    """The client that `member` uses from now on. Raises what `ciphermq.connect` does."""
    key = _key_of(settings)
    while True:
        ours: Future[SharedClient] = Future()
        found = _clients.setdefault(key, ours)
        if found is ours:
            break
        with suppress(CancelledError):
            if (shared := found.result()).join(member):
                return shared
            _forget(key, found)
    try:
        shared = SharedClient(settings, connect_timeout, member, partial(_forget, key, ours))
    except BaseException as error:
        _forget(key, ours)
        # An interrupt or a greenlet's timeout concerns this thread only: the others try again.
        if isinstance(error, Exception):
            ours.set_exception(error)
        else:
            ours.cancel()
        raise
    ours.set_result(shared)
    return shared


def _forget(key: Hashable, entry: Future[SharedClient]) -> None:
    if _clients.get(key) is entry:
        _clients.pop(key, None)


def _key_of(settings: ConnectionSettings) -> Hashable:
    """All that decides as whom a client connects, and where."""
    variables = (URL_VARIABLE, IDENTITY_VARIABLE, HOME_VARIABLE)
    directory = None
    with suppress(OSError):  # it was deleted
        directory = Path.cwd()
    environment = tuple(map(os.environ.get, variables))
    return os.getpid(), directory, environment, settings.url, settings.identity, settings.timeout
