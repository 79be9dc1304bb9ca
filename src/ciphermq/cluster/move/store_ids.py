"""Hands the store id over when the queues move to another engine.

Clients take a change of the broker's *store id* for a loss of data. A server computes its *own* id
from the ids of its catalog, its journal and its last loss, and a move changes those. So a table in
PostgreSQL says which id a store reports in place of its own. The table is in the database, and not
in a file, so that all servers agree, and so that it is lost together with the data.

A real loss changes the own id, and so the reported id too. The store that the queues have left gets
a random id, because clients must notice if a server is started on that emptied store.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from ciphermq._common import chance
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.server.catalog import PostgresCatalog
from ciphermq.server.lost_names import store_id_of
from ciphermq.server.storage.marker import INNER, read_marker
from ciphermq.server.storage.move_note import MoveNote

_CREATE: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_store_ids (
        store text PRIMARY KEY, loss text NOT NULL, reported text NOT NULL
    )
"""
_EXISTS: Final = "SELECT to_regclass('ciphermq_store_ids') IS NOT NULL"
_READ: Final = "SELECT loss, reported FROM ciphermq_store_ids WHERE store = $1"
_WRITE: Final = """
    INSERT INTO ciphermq_store_ids VALUES ($1, $2, $3)
    ON CONFLICT (store) DO UPDATE SET loss = excluded.loss, reported = excluded.reported
"""


class PostgresStoreIds:
    """Implements `ciphermq.server.cluster_parts.StoreIds`. Its methods raise `CatalogError`."""

    def __init__(self, catalog: PostgresCatalog, directory: Path, move: MoveNote | None) -> None:
        """`directory` is the data directory, and `move` the move that this start carries out."""
        self._catalog = catalog
        self._directory = directory
        self._move = move
        self._source = ""
        """The own id of the store whose reported id this server takes over, or "" for none."""

    async def prepare(self) -> None:
        """Decide whether this start takes over the id of the store that the queues leave.

        A move can also bring further messages to a store that already serves clients. Such a store
        keeps its id.
        """
        if self._move is None or not self._move.begins:
            return
        topology = PostgresTopology(self._catalog.pool)
        await topology.start()
        has_moved_back = await topology.has_moved_back()
        if self._move.target == "embedded":
            if not has_moved_back:
                loss = await topology.losses.last()
                self._source = store_id_of(self._catalog.identity, "", loss=loss)
        elif has_moved_back or not (await topology.read()).queues:
            marker = read_marker(self._directory / INNER)
            if marker is not None and marker.journal:
                self._source = store_id_of(marker.catalog, marker.journal, loss=marker.loss)

    async def reported(self, own: str) -> str:
        """Return the id that the store with the id `own` reports to its clients."""
        pool = self._catalog.pool
        reported: str = await pool.ask(lambda each: _look_up(each, self._source or own))

        async def hand_over(connection: Any) -> None:
            async with connection.transaction():
                await connection.execute(_CREATE)
                await _write(connection, self._source, chance.ids.randbytes(16).hex())
                await _write(connection, own, reported)

        if self._source:
            await pool.ask(hand_over)
        return reported


async def _write(connection: Any, own: str, reported: str) -> None:
    store, _, loss = own.partition("+")
    await connection.execute(_WRITE, store, loss, reported)


async def _look_up(connection: Any, own: str) -> str:
    store, _, loss = own.partition("+")
    row = await connection.fetchrow(_READ, store) if await connection.fetchval(_EXISTS) else None
    if row is None:
        return own
    reported = str(row["reported"])
    return reported if loss == row["loss"] else f"{reported.partition('+')[0]}+{loss}"
