"""The client that a process's Kombu connections share.

Celery opens a Kombu connection for each thread's results, and leaves it to the garbage collector.
Suppose that each connection had its own client. A web server that starts a thread for each request
would then use up the connections that the broker allows an identity, and would load the identity's
keys every time. So Kombu connections with the same broker and identity share one client, with its
thread and its socket. These connections are called the client's members, and the last member to
leave closes the client.

This module uses no lock, because a lock created before gevent or eventlet patched `threading` would
block all greenlets. Instead, a client's members change only in the client's own thread.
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
from ciphermq._common.process.process_mark import this_process
from ciphermq.client import connecting
from ciphermq.client.client import Client
from ciphermq.client.environment import HOME_VARIABLE, IDENTITY_VARIABLE, URL_VARIABLE
from ciphermq.client.sync.loop import called, running_loop
from ciphermq.errors import UsageError
from ciphermq.identity.variable import SECRET_VARIABLE
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.connection import ConnectionSettings
from ciphermq.kombu.keepalive import KeepAlive

_FULL: Final = limits.MAX_CONSUMERS_PER_CONNECTION // 2
"""The number of consumers at which no more Kombu connections may join a client.

`_FULL` is half of the broker's limit for one connection. The other half is left for the consumers
that keep unused queues alive (see `keepalive`), and for consumers that are started later.
"""


class Member(Protocol):
    """The interface that a shared client needs from a Kombu connection."""

    @property
    def load(self) -> int:
        """How many consumers the Kombu connection has, or is expected to start."""

    async def finish(self) -> None:
        """Wait for the Kombu connection's pending sends, and requeue its unsettled messages."""


class SharedClient:
    """A connected client and its thread. Only the process that created it can use it."""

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
        # Close the client when the process exits. Celery leaves its pooled connections open, so the
        # broker would otherwise take the exit for a crash.
        atexit.register(self._at_exit)
        celery_hooks.at_pool_process_exit(self._at_exit)

    def join(self, member: Member) -> bool:
        """Let a Kombu connection share this client, or return False if it needs another client."""
        # `UsageError` means that the last Kombu connection has just left, and has closed the
        # client.
        with suppress(UsageError):
            return self.loop.run(called(self._join, member))
        return False

    def _join(self, member: Member) -> bool:
        # While the broker is unavailable, opening a Kombu connection must fail, because health
        # checks rely on that. So don't let it join a disconnected client.
        if not self._members or not self.client.connected:
            return False
        if sum(each.load for each in self._members) >= _FULL:
            return False
        self._members.add(member)
        return True

    async def leave(self, member: Member) -> bool:
        """Remove a Kombu connection. If it was the last one, close the client and return True."""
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
            # The calling task runs in the loop that we are stopping, so stop the loop only after
            # that task has ended.
            if (task := asyncio.current_task()) is not None:
                task.add_done_callback(lambda _: self.loop.stop())

    def _at_exit(self, **_: object) -> None:
        with suppress(UsageError):  # the client is already closed, or this is a forked child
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
        # Senders need this identity's public key to encrypt messages for it, and may send before it
        # starts to consume. So register the key at the broker now.
        await client.register_key()
    except BaseException as error:
        await client.close(error)
        raise
    return client


_clients: dict[Hashable, Future[SharedClient]] = {}
"""The newest client for each broker and identity (see `_key_of`).

While a client is connecting, other threads wait on its future instead of connecting too.
"""


def join(member: Member, settings: ConnectionSettings, connect_timeout: float) -> SharedClient:
    """Return a shared client for the Kombu connection `member`, and add the connection to it.

    A client with the same broker, identity and timeout is reused if it can take another connection.
    Otherwise a new client is connected. Raises the errors of `ciphermq.connect`.
    """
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
        # Other threads may be waiting for this connection attempt. Pass an ordinary error on to
        # them. But an interrupt or a greenlet's timeout concerns only this thread, so in that case
        # cancel the future, and the other threads try again.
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
    """Return the key for `_clients`: everything that decides a client's broker and identity."""
    variables = (URL_VARIABLE, IDENTITY_VARIABLE, HOME_VARIABLE)
    directory = None
    with suppress(OSError):  # the working directory was deleted
        directory = Path.cwd()
    # An error report may show this key, so it has only a hash of the variable with private keys.
    environment = (*map(os.environ.get, variables), hash(os.environ.get(SECRET_VARIABLE)))
    return this_process(), directory, environment, settings.url, settings.identity, settings.timeout
