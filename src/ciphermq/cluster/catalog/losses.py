"""The id of the last loss of a queue in RabbitMQ, which all servers share."""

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
    """Every method raises `CatalogError` if the database fails."""

    def __init__(self, pool: PostgresPool) -> None:
        self._pool = pool

    async def add(self) -> None:
        """Record a loss. Its id is random: a restored database would repeat a count."""
        loss_id = chance.ids.randbytes(8).hex()
        await self._pool.ask(lambda connection: connection.execute(_STORE, loss_id))

    async def last(self) -> str:
        """Return the id of the last loss; empty if there was none."""
        found = await self._pool.ask(lambda each: each.fetchval(_READ))
        return str(found or "")
