"""Adds the indexes that only make a large cluster faster. A server also starts without them.

These indexes came later than their tables, so an upgraded server adds them while other servers use
those tables. Its role may also have lost the right to change the tables since they were made.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import asyncpg

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CatalogError
from ciphermq.server.catalog.postgres_pool import PostgresPool

_INDEXES: Final = {
    "ciphermq_bindings_by_key": (
        "ciphermq_bindings (exchange, substring(routing_key FROM '^[^*#]*'))"
    ),
    "ciphermq_payloads_live": 'ciphermq_payloads (name COLLATE "C") WHERE state < 3',
}
_SHORT_WAIT: Final = "SET LOCAL lock_timeout = '1s'"
"""While we wait for a table's lock, the other servers' writes to that table wait behind us."""

_log = get_logger("catalog")


async def add_missing(pool: PostgresPool) -> None:
    """Add each index that is missing, or log why that has failed. The next start tries again."""
    for name, definition in _INDEXES.items():
        statement = f"CREATE INDEX {name} ON {definition}"
        try:
            await pool.ask(partial(_add, name, statement))
        except CatalogError as error:
            _log.warning(
                "an index can't be added, so a large cluster is slower: run the statement as the "
                "table's owner",
                statement=statement,
                reason=str(error),
            )


async def _add(name: str, statement: str, connection: Any) -> None:
    # Even CREATE INDEX IF NOT EXISTS locks its table, and needs the owner's rights.
    if await connection.fetchval("SELECT to_regclass($1) IS NOT NULL", name):
        return
    try:
        # A transaction that locks only one table can't deadlock with another server.
        async with connection.transaction():
            await connection.execute(f"{_SHORT_WAIT}; {statement}")
    except asyncpg.DuplicateTableError, asyncpg.UniqueViolationError:
        return  # another server has just added the index
