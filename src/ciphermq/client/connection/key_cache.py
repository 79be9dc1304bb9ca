"""Public keys of clients and groups: fetched from the broker, verified, and cached.

A record that fails a check stops the send with the error of that check.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.connection.records import client_record, group_record
from ciphermq.client.connection.retry import while_unavailable
from ciphermq.client.context import ClientContext
from ciphermq.crypto import group_records, key_records
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import KeyRecordRevoked
from ciphermq.protocol import ids

_log = get_logger("client")


T = TypeVar("T")


class FetchCache(Generic[T]):
    """A cache of what was fetched about clients, by client id. Callers at the same time share one
    fetch."""

    def __init__(
        self,
        fetch: Callable[[str], Coroutine[Any, Any, T]],
        lifetime: float,
        max_entries: float = math.inf,
    ) -> None:
        """`lifetime`: seconds after which an entry is fetched again."""
        self._fetch = fetch
        self._lifetime = lifetime
        self._max_entries = max_entries
        self._entries: dict[str, tuple[T, float]] = {}
        """Each with its end of life, by the loop's clock."""
        self._tasks: dict[str, asyncio.Task[T]] = {}

    def get(self, client: str) -> T | None:
        """The entry for `client`, if it isn't too old."""
        value, until = self._entries.get(client, (None, 0.0))
        return value if until >= asyncio.get_running_loop().time() else None

    async def fetch(self, client: str) -> T:
        """Fetch the entry again. Raises what the fetch raises."""
        task = self._tasks.get(client)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._fetch(client))
            self._tasks[client] = task
            task.add_done_callback(partial(self._fetched, client))
        return await asyncio.shield(task)

    def discard(self, client: str) -> None:
        """Remove the entry for `client`, and don't keep what is being fetched."""
        self._entries.pop(client, None)
        self._tasks.pop(client, None)

    def clear(self) -> None:
        """`discard` everything."""
        self._entries.clear()
        self._tasks.clear()

    def _fetched(self, client: str, task: asyncio.Task[T]) -> None:
        # The exception is retrieved, or asyncio logs it when no caller is left.
        failed = task.cancelled() or task.exception() is not None
        if self._tasks.get(client) is not task:
            return
        del self._tasks[client]
        if failed:
            return
        self.discard(client)
        while len(self._entries) >= self._max_entries:
            self.discard(next(iter(self._entries)))
        until = asyncio.get_running_loop().time() + self._lifetime
        self._entries[client] = task.result(), until


class _VerifiedKey(NamedTuple):
    key: ReceiverKey
    expires_ms: int
    members: tuple[str, ...] = ()
    """Of a group."""
    exposed: bool = False
    """Whether a revoked certificate has had this key of a group."""


class KeyCache:
    """Verified keys of receivers, by the names of clients and groups."""

    def __init__(self, context: ClientContext, lifetime: float = limits.KEY_CACHE_LIFETIME) -> None:
        self._context = context
        self._cache = FetchCache(self._fetch, lifetime)
        self.discard = self._cache.discard
        self._crls: tuple[RevocationList, ...] = ()
        """The CRLs by which the cached keys were verified."""
        self._warned: dict[str, int] = {}
        """Record versions for which the warning about their expiry was logged, by client."""

    async def keys(self, clients: Sequence[str], retry: float = 0.0) -> list[ReceiverKey]:
        """The keys to seal to for these clients and groups.

        `retry`: seconds for which to ask again while the broker answers `Unavailable`.

        Raises `UnknownReceiver` or another `KeyRecordError`; `Unavailable`; `WaitTimeout` without a
        connection.
        """
        if (crls := self._context.identity.verifier.revocation_lists) is not self._crls:
            # A newer CRL may have revoked the certificate behind a cached key.
            self._crls = crls
            self._cache.clear()
        now = now_ms()
        keys: list[ReceiverKey] = []
        for client in clients:
            cached = self._cache.get(client)
            if cached is None or now > cached.expires_ms or cached.exposed:
                fetched = while_unavailable(lambda: asyncio.gather(*map(self._key, clients)), retry)
                return list(await fetched)
            keys.append(cached.key)
        return keys

    async def _key(self, client: str) -> ReceiverKey:
        cached = self._cache.get(client)
        if cached is None or now_ms() > cached.expires_ms or cached.exposed:
            cached = await self._cache.fetch(client)
        if cached.exposed:
            raise KeyRecordRevoked(
                f"a revoked certificate has had the present key of the group {client!r}: nothing "
                f"is sealed to it until {ids.group_owner(client)!r} has connected, or has run "
                "`ciphermq groups renew`"
            )
        return cached.key

    async def _fetch(self, client: str) -> _VerifiedKey:
        if ids.group_owner(client) is not None:
            group = await group_record(self._context, client, retry=False)
            self._warn(client, group.version, group_records.warning(group, now_ms()))
            crls = self._context.identity.verifier.revocation_lists
            exposed = any(not crl.serials.isdisjoint(group.certificates) for crl in crls)
            key = ReceiverKey(client, group.key_id, group.suite, group.public_key)
            return _VerifiedKey(key, group.not_after_ms, group.clients, exposed)
        record = await client_record(self._context, client, retry=False)
        self._warn(client, record.version, key_records.warning(record, now_ms()))
        key = ReceiverKey(client, record.key_id, record.suite, record.public_key)
        return _VerifiedKey(key, record.not_after_ms)

    def _warn(self, name: str, version: int, warning: str | None) -> None:
        if warning and self._warned.get(name) != version:
            self._warned[name] = version
            _log.warning(warning)

    async def record(self, client: str) -> VerifiedRecord:
        """The newest key record of `client`, verified, and remembered as seen."""
        return await client_record(self._context, client)

    async def speaks_for(self, client: str, name: str) -> bool:
        """Whether `client` is `name`, or a member in the record of the group `name`.

        Raises as `keys` does when the record that was sealed to doesn't have it, and the newest one
        can't be had.
        """
        if client == name:
            return True
        if ids.group_owner(name) is None:
            return False
        cached = self._cache.get(name)
        if cached is not None and client in cached.members:
            return True
        fetch = partial(self._cache.fetch, name)
        return client in (await while_unavailable(fetch, self._context.timeouts.send)).members
