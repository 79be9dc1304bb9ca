"""A PostgreSQL table through which all servers learn that RabbitMQ has lost a queue."""

from __future__ import annotations

from typing import Final

from ciphermq._common import chance
from ciphermq.server.catalog.postgres_pool import PostgresPool

TABLES: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_last_loss (
        only_row boolean PRIMARY KEY CHECK (only_row),
        id text NOT NULL
    );
"""
_STORE: Final = """
    INSERT INTO ciphermq_last_loss VALUES (true, $1)
    ON CONFLICT (only_row) DO UPDATE SET id = excluded.id
"""
_READ: Final = "SELECT id FROM ciphermq_last_loss"


class PostgresLosses:
    """Stores a random id that changes whenever RabbitMQ has lost a queue.

    Every method raises `CatalogError` if the database fails.
    """

    def __init__(self, pool: PostgresPool) -> None:
        self._pool = pool

    async def add(self) -> None:
        """Record that RabbitMQ has lost a queue, by storing a new id.

        The id is random, because a counter would repeat old values after the database is restored.
        """
        loss_id = chance.ids.randbytes(8).hex()
        await self._pool.ask(lambda connection: connection.execute(_STORE, loss_id))

    async def last(self) -> str:
        """Return the id of the most recent loss of a queue, or "" if there was none."""
        found = await self._pool.ask(lambda each: each.fetchval(_READ))
        return str(found or "")
