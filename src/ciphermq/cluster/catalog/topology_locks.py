"""Locks the PostgreSQL row of a queue, exchange or binding while RabbitMQ is being changed.

The locks keep one server from recreating in RabbitMQ what another server is deleting. When a server
repairs an object in RabbitMQ, it declares the object while it holds the lock on the object's row. A
declaration that a client asks for takes no such lock. A repair is safe with both ways of deleting:

- A queue is deleted in RabbitMQ under the same lock, so the deletion and the declaration can't
  overlap.
- For an exchange or a binding, the row is removed first, and the object in RabbitMQ afterwards.
  If the row is already gone, nothing is declared. Otherwise the row's removal waits for the lock,
  so the deletion comes second.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from ciphermq.errors import Refused, Unavailable
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.catalog.postgres_pool import PostgresPool

_BUSY_TIMEOUT: Final = 30.0
"""Seconds to wait for a database connection on which to lock a row. Only part of the pool may be
used for locks, and each lock's holder keeps its connection while it waits for RabbitMQ.
"""

# Unlike FOR UPDATE, FOR NO KEY UPDATE lets other servers insert rows that reference the locked row.
_QUEUE: Final = "SELECT settings FROM ciphermq_queues WHERE name = $1 FOR NO KEY UPDATE"
_EXCHANGE: Final = "SELECT settings FROM ciphermq_exchanges WHERE name = $1 FOR NO KEY UPDATE"
_REMOVE_QUEUE: Final = "DELETE FROM ciphermq_queues WHERE name = $1"
_BINDINGS_OF: Final = "SELECT exchange, queue, routing_key FROM ciphermq_bindings WHERE queue = $1"
# If another transaction has locked a binding's row, that transaction is deleting the binding. So
# skip such a row. Waiting for its lock could deadlock with a cascading deletion.
_BINDINGS: Final = """
    SELECT exchange, queue, routing_key FROM ciphermq_bindings
    WHERE (exchange, queue, routing_key) IN (
        SELECT * FROM unnest($1::text[], $2::text[], $3::text[])
    )
    FOR KEY SHARE SKIP LOCKED
"""


class SettingsDecoder(Protocol):
    """A function that decodes the settings in a row."""

    def __call__[Spec: (QueueSpec, ExchangeSpec)](self, text: str, kind: type[Spec], /) -> Spec: ...


class TopologyLocks:
    """Runs a function while holding the lock on a row of the catalog.

    The function must not use the catalog itself, and may raise `Refused`. Every method raises
    `CatalogError` if the database fails.
    """

    def __init__(self, pool: PostgresPool, decode: SettingsDecoder) -> None:
        self._pool = pool
        self._decode = decode
        # Work that runs under a lock holds a database connection while it waits for RabbitMQ. So
        # such work may use only half of the pool, and the rest stays free for other requests.
        self._connections = asyncio.Semaphore(max(1, pool.size // 2))

    async def queue(
        self, name: str, work: Callable[[QueueSpec], Awaitable[object]]
    ) -> list[Binding] | None:
        """Lock a queue's row and await `work` with its settings.

        Return the queue's bindings, or None if there is no such queue.
        """

        async def locked(connection: Any) -> list[Binding] | None:
            found = await connection.fetchval(_QUEUE, name)
            if found is None:
                return None
            await work(self._decode(found, QueueSpec))
            return [Binding(*row) for row in await connection.fetch(_BINDINGS_OF, name)]

        return await self._transaction(locked)

    async def remove_queue(self, name: str, work: Callable[[QueueSpec], Awaitable[object]]) -> bool:
        """Lock a queue's row, await `work`, and remove the row unless `work` raises.

        Return whether the queue existed.
        """

        async def locked(connection: Any) -> bool:
            found = await connection.fetchval(_QUEUE, name)
            if found is None:
                return False
            await work(self._decode(found, QueueSpec))
            await connection.execute(_REMOVE_QUEUE, name)
            return True

        return await self._transaction(locked)

    async def exchange(self, name: str, work: Callable[[ExchangeSpec], Awaitable[object]]) -> None:
        """Lock an exchange's row and await `work` with its settings, if the exchange exists."""

        async def locked(connection: Any) -> None:
            if (found := await connection.fetchval(_EXCHANGE, name)) is not None:
                await work(self._decode(found, ExchangeSpec))

        await self._transaction(locked)

    async def bindings(
        self, bindings: Sequence[Binding], work: Callable[[list[Binding]], Awaitable[object]]
    ) -> None:
        """Lock the given bindings, and await `work` with the ones that still exist."""
        columns = (
            [each.exchange for each in bindings],
            [each.queue for each in bindings],
            [each.routing_key for each in bindings],
        )

        async def locked(connection: Any) -> None:
            await work([Binding(*row) for row in await connection.fetch(_BINDINGS, *columns)])

        await self._transaction(locked)

    async def _transaction[T](self, work: Callable[[Any], Awaitable[T]]) -> T:
        async def run(connection: Any) -> T | Refused:
            try:
                async with connection.transaction():
                    return await work(connection)
            # If `work` raises `Refused`, pass the error out as a return value, and raise it below.
            # The pool would take an exception for a sign that the connection is broken.
            except Refused as refusal:
                return refusal

        try:
            async with asyncio.timeout(_BUSY_TIMEOUT):
                await self._connections.acquire()
        except TimeoutError:
            raise Unavailable(
                "other deletions or repairs of queues still wait for RabbitMQ; try again"
            ) from None
        try:
            outcome = await self._pool.ask(run)
        finally:
            self._connections.release()
        if isinstance(outcome, Refused):
            raise outcome
        return outcome
