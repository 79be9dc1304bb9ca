"""Publishes messages of 1.x, and recognises those that any server has stored before.

What is known of the last minutes is in PostgreSQL. While that is away, messages go on, and each
server recognises what it has stored itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.v1_published import PostgresV1Published, V1Key, V1Mark
from ciphermq.cluster.engine.publisher import ConfirmedPublisher
from ciphermq.cluster.payloads.sequencer import PublishSequencer, done
from ciphermq.errors import CatalogError, ConflictingDuplicate
from ciphermq.server.engine.interface import Published, PublishRequest, Sealed

_AWAY: Final = 5.0
"""Seconds for which a database that failed is not asked again."""
_FORGET: Final = 60.0

_log = get_logger("engine")


class V1Publishes:
    """The messages of 1.x that clients publish to this server."""

    def __init__(
        self,
        store: PostgresV1Published,
        publish: Callable[[PublishRequest], Awaitable[Published]],
        publisher: ConfirmedPublisher,
        clock: Callable[[], int],
        window_ms: int,
    ) -> None:
        """`publish` sends a message to RabbitMQ. `window_ms`: how long repeats are recognised."""
        self._store = store
        self._publish_new = publish
        self._turns = PublishSequencer(publisher)
        self._clock = clock
        self._window_ms = window_ms
        self._asked: dict[V1Key, asyncio.Future[bytes | None]] = {}
        self._stored: dict[V1Key, tuple[V1Mark, asyncio.Future[None]]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._away_until = self._forget_at = 0.0

    def publish(self, publish: PublishRequest) -> asyncio.Task[Published]:
        """Publish a message, in the order of the calls for each client."""
        key = (publish.client, publish.header.batch_id)
        known = self._asked.get(key)
        if known is None:
            known = self._asked[key] = asyncio.get_running_loop().create_future()
            self._start("asking", self._ask)
        return self._turns.submit(publish.client, publish, partial(self._publish, known))

    def _start(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Start `work` if it does not run: it takes what comes meanwhile, too."""

        async def run() -> None:
            try:
                await work()
            finally:
                del self._tasks[name]

        if name not in self._tasks:
            self._tasks[name] = asyncio.get_running_loop().create_task(run())

    async def _publish(
        self, known: asyncio.Future[bytes | None], publish: PublishRequest
    ) -> Awaitable[Published]:
        before, mark = await asyncio.shield(known), _mark(publish.sealed)
        if before is None:
            return self._send(publish, mark, self._publish_new(publish))
        if before != mark:
            return _refuse(publish)
        return done(Published(duplicate=True, queues=0))

    async def _send(
        self, publish: PublishRequest, mark: bytes, sending: Awaitable[Published]
    ) -> Published:
        published = await sending
        key = (publish.client, publish.header.batch_id)
        if not published.duplicate and key not in self._stored:
            stored = asyncio.get_running_loop().create_future()
            self._stored[key] = V1Mark(*key, mark, self._clock()), stored
            self._start("storing", self._store_marks)
            await stored
        return published

    # --- PostgreSQL, many messages at a time --------------------------------------------------

    async def _ask(self) -> None:
        while self._asked:
            asked, self._asked = self._asked, {}
            found: dict[V1Key, bytes] = {}
            if self._is_there():
                try:
                    found = await self._store.find(asked, self._clock() - self._window_ms)
                except CatalogError as error:
                    self._failed(error)
            for key, future in asked.items():
                future.set_result(found.get(key))

    async def _store_marks(self) -> None:
        while self._stored:
            stored, self._stored = self._stored, {}
            if self._is_there():
                try:
                    await self._store.add([mark for mark, _ in stored.values()])
                    await self._forget()
                except CatalogError as error:
                    self._failed(error)
            for _, future in stored.values():
                future.set_result(None)

    async def _forget(self) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._forget_at:
            self._forget_at = now + _FORGET
            await self._store.forget(self._clock() - self._window_ms)

    def _is_there(self) -> bool:
        return asyncio.get_running_loop().time() >= self._away_until

    def _failed(self, error: CatalogError) -> None:
        _log.warning("repeated messages of 1.x may be stored twice for now", reason=str(error))
        self._away_until = asyncio.get_running_loop().time() + _AWAY


def _mark(sealed: Sealed) -> bytes:
    return sha256(sealed).digest()[:16]


async def _refuse(publish: PublishRequest) -> Published:
    raise ConflictingDuplicate(
        f"client {publish.client!r} published message {publish.header.batch_id.hex()} before, with "
        "other bytes"
    )
