"""Hands the store id over when the queues move to another engine.

Clients take a change of the broker's *store id* for a loss of data. A server computes its *own* id
from the ids of its catalog, its journal and its last loss, and a move changes those. So a table in
PostgreSQL says which id a store reports in place of its own. The table is in the database, and not
in a file, so that all servers agree, and so that it is lost together with the data.

A real loss changes the own id, and so the reported id too. The store that the queues have left gets
a random id, because clients must notice if a server is started on that emptied store.

A move's first steps make the new store look as if it were in use. So the decision to hand the id
over is recorded before those steps, in a row "move to ENGINE", where a start after a crash finds
it. That row is deleted before the engine serves any client.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from ciphermq._common import chance
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.server.catalog import PostgresCatalog
from ciphermq.server.lost_names import store_id_of
from ciphermq.server.storage.marker import INNER, read_marker
from ciphermq.server.storage.move_note import EngineKind, MoveNote

_CREATE: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_store_ids (
        store text PRIMARY KEY, loss text NOT NULL, reported text NOT NULL
    )
"""
_EXISTS: Final = "SELECT to_regclass('ciphermq_store_ids') IS NOT NULL"
_READ: Final = "SELECT loss, reported FROM ciphermq_store_ids WHERE store = $1"
_DELETE: Final = "DELETE FROM ciphermq_store_ids WHERE store = $1"
_WRITE: Final = """
    INSERT INTO ciphermq_store_ids VALUES ($1, $2, $3)
    ON CONFLICT (store) DO UPDATE SET loss = excluded.loss, reported = excluded.reported
"""


class PostgresStoreIds:
    """Implements `ciphermq.server.cluster_parts.StoreIds`. Its methods raise `CatalogError`."""

    def __init__(
        self, catalog: PostgresCatalog, directory: Path, engine: EngineKind, move: MoveNote | None
    ) -> None:
        """`directory` is the data directory, and `move` the move that this start carries out."""
        self._catalog = catalog
        self._directory = directory
        self._move = move
        self._decision = f"move to {engine}"
        """The key of the row that names the source of an unfinished handover to this engine."""
        self._source = ""
        """The own id of the store whose reported id this server takes over, or "" for none."""

    async def prepare(self) -> None:
        """Decide whether this start takes over the id of the store that the queues leave.

        A move can also bring further messages to a store that already serves clients. Such a store
        keeps its id.
        """
        if self._move is None:
            return
        pool = self._catalog.pool
        topology = PostgresTopology(pool)
        await topology.start()
        has_moved_back = await topology.has_moved_back()
        if self._move.target == "embedded":
            is_target_unused = not has_moved_back
            source = store_id_of(self._catalog.identity, "", loss=await topology.losses.last())
        else:
            is_target_unused = has_moved_back or not (await topology.read()).queues
            marker = read_marker(self._directory / INNER)
            if marker is None or not marker.journal:
                return
            source = store_id_of(marker.catalog, marker.journal, loss=marker.loss)

        async def record_decision(connection: Any) -> None:
            await connection.execute(_CREATE)
            await _write(connection, self._decision, source)

        if self._move.begins and is_target_unused:
            await pool.ask(record_decision)
            self._source = source
        elif await pool.ask(self._recorded_source) == source:
            self._source = source

    async def _recorded_source(self, connection: Any) -> str:
        row = await _read(connection, self._decision)
        return "" if row is None else str(row["reported"])

    async def reported(self, own: str) -> str:
        """Return the id that the store with the id `own` reports to its clients."""
        pool = self._catalog.pool
        reported: str = await pool.ask(lambda each: _look_up(each, self._source or own))

        async def hand_over(connection: Any) -> None:
            async with connection.transaction():
                await _write(connection, self._source, chance.ids.randbytes(16).hex())
                await _write(connection, own, reported)
                await connection.execute(_DELETE, self._decision)

        if self._source:
            await pool.ask(hand_over)
        elif await pool.ask(self._recorded_source):
            # A move was given up, and clients now get to know this store by its present id. So a
            # later move must decide anew.
            await pool.ask(lambda each: each.execute(_DELETE, self._decision))
        return reported


async def _read(connection: Any, store: str) -> Any:
    return await connection.fetchrow(_READ, store) if await connection.fetchval(_EXISTS) else None


async def _write(connection: Any, own: str, reported: str) -> None:
    store, _, loss = own.partition("+")
    await connection.execute(_WRITE, store, loss, reported)


async def _look_up(connection: Any, own: str) -> str:
    store, _, loss = own.partition("+")
    row = await _read(connection, store)
    if row is None:
        return own
    reported = str(row["reported"])
    return reported if loss == row["loss"] else f"{reported.partition('+')[0]}+{loss}"
