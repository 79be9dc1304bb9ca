"""The catalog in PostgreSQL, which also uses the tables of 1.x.

Keys are written at once, metadata later. The database may be unavailable at any time. Then keys
can't be written, and only cached ones can be read (`postgres_keys`). Metadata waits in memory, at
most `limits.MAX_PENDING_METADATA` rows, and is written when the database is back, each row once.
The status shows whether the database is available, how many rows wait, and how many were dropped.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from ciphermq._common import limits
from ciphermq._common.clock import RetentionClock
from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.catalog.revocations import PostgresRevocations
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.errors import CatalogError
from ciphermq.server.catalog import postgres_schema as schema
from ciphermq.server.catalog.at_rest import ANOTHER_AES_KEY, AtRestKey
from ciphermq.server.catalog.identity import CHECK, FIRST_CHECK, of_postgres
from ciphermq.server.catalog.interface import KeyEntry, V1Publication
from ciphermq.server.catalog.pending import MetadataNotes
from ciphermq.server.catalog.postgres_keys import PostgresKeys
from ciphermq.server.catalog.postgres_pool import PostgresPool
from ciphermq.server.catalog.postgres_primary import FAILURES, Connection
from ciphermq.server.catalog.postgres_writer import (
    MetadataWriter,
)
from ciphermq.server.catalog.spool import SpoolFile
from ciphermq.server.catalog.sqlite_schema import TRACE_COLUMNS
from ciphermq.server.settings import DatabaseSection
from ciphermq.v1.catalog import StoredKey, V1AtRestKey

T = TypeVar("T")

_MIGRATION_TIMEOUT: Final = 3600.0

_log = get_logger("catalog")


class PostgresCatalog(MetadataNotes):
    """Implements `ciphermq.server.catalog.interface.Catalog` with a PostgreSQL database.

    `metadata_days` is how long rows of batches are kept; with 0, no metadata is kept at all. Rows
    of 1.x messages are kept for ever, as by 1.x. `v1_key` encrypts the keys of 1.x clients. `clock`
    returns seconds since the epoch.
    """

    def __init__(
        self,
        database: DatabaseSection,
        key: AtRestKey,
        *,
        v1_key: V1AtRestKey | None = None,
        metadata_days: float = 30.0,
        clock: Callable[[], float] = time.time,
        max_pending: int = limits.MAX_PENDING_METADATA,
        waiting: Path | None = None,
    ) -> None:
        """`waiting`: where metadata waits for the database; None: only in memory."""
        super().__init__(metadata_days, max_pending)
        self.identity = ""
        self._database = database
        self._pool = PostgresPool(database)
        self._key = key
        self._keys = PostgresKeys(self._pool, key, self._now_ms, database.key_cache_seconds)
        self._v1_key = v1_key
        self._clock = clock
        self._waiting = None if waiting is None else SpoolFile(waiting)
        self._writer = MetadataWriter(
            self._pool,
            self._pending,
            self._retention_ms,
            self._now_ms,
            self._waiting,
            retention_clock=RetentionClock() if clock is time.time else self._now_ms,
        )

    @property
    def topology(self) -> PostgresTopology:
        """Queues, exchanges and bindings, for engines that share them with other servers."""
        return PostgresTopology(self._pool)

    @property
    def revocations(self) -> PostgresRevocations:
        """The revocation lists that the servers of this database share."""
        return PostgresRevocations(self._pool)

    # --- start and stop -----------------------------------------------------------------------

    async def start(self) -> None:
        """Connect, create or migrate the tables, and check that the keys can be decrypted."""
        await self._pool.start()
        try:
            await self._prepare()
            if self._waiting is not None:
                self._waiting.open(self._pending)
        except BaseException:
            await self._pool.stop()
            raise
        if not (self._database.local or self._database.verified):
            _log.warning(
                "the database is on another machine, and its certificate is not verified: set "
                'database.tls = "verify" and database.ca_cert_path',
                where=self._pool.where,
            )
        self._keys.start()
        self._writer.start()

    async def stop(self) -> None:
        """Write everything that waits, then close."""
        await self._keys.stop()
        await self._writer.stop()
        if self._waiting is not None:
            self._waiting.close()
        await self._pool.stop()

    async def _prepare(self) -> None:
        try:
            async with self._pool.connection() as connection:
                async with connection.transaction():
                    # Wait for another server that is migrating, which may take long.
                    await connection.execute(
                        "SELECT pg_advisory_xact_lock($1)", schema.LOCK, timeout=_MIGRATION_TIMEOUT
                    )
                    await self._migrate(connection)
                    await self._check_key(connection)
                    if found := await of_postgres(connection):
                        self.identity = found.name
                await self._check_v1_key(connection)
        except FAILURES as error:
            raise self._pool.failed(error) from None

    async def _migrate(self, connection: Connection) -> None:
        """Migrate the database to `schema.VERSION`, in the open transaction."""
        release = await connection.fetchval("SHOW server_version_num")
        if int(release) < schema.OLDEST_SERVER:
            raise CatalogError(
                f"{self._pool.where} is version {int(release) // 10_000}; the oldest that has what "
                f"the catalog needs is {schema.OLDEST_SERVER // 10_000}"
            )
        await connection.execute(schema.VERSIONS)
        found = await connection.fetchval(schema.FOUND_VERSION) or 0
        if found > schema.VERSION:
            raise CatalogError(
                f"{self._pool.where}: the catalog is of version {found}, and this program knows "
                f"{schema.VERSION}: it was written by a newer CipherMQ"
            )
        if not found:
            await self._look_at_1x(connection)
        for version in range(found, schema.VERSION):
            # Creating an index on years of 1.x's rows takes longer than the usual time-out.
            await connection.execute(schema.step(version), timeout=_MIGRATION_TIMEOUT)
            await connection.execute(schema.REACHED_VERSION, version + 1)

    async def _look_at_1x(self, connection: Connection) -> None:
        """Check that existing tables with the names of 1.x's have its columns."""
        for table, columns in schema.V1_TABLES.items():
            found = dict(await connection.fetch(schema.COLUMNS, table))
            wrong = [column for column in columns if found.get(column) != "text"]
            if found and wrong:
                raise CatalogError(
                    f"{self._pool.where}: there is a table {table!r} that is not CipherMQ 1.x's: "
                    f"its {wrong[0]!r} is {found.get(wrong[0], 'missing')}, not text"
                )
            if found:
                _log.info("uses a table of CipherMQ 1.x", table=table)

    async def _check_key(self, connection: Connection) -> None:
        check = await connection.fetchval(schema.GET_SETTING, CHECK)
        if check is None:
            await connection.execute(schema.PUT_SETTING, CHECK, self._key.check_value())
        elif not self._key.matches(check) and self._key.derived:
            _log.warning(ANOTHER_AES_KEY, where=self._pool.where)
            await connection.execute(schema.PUT_SETTING, FIRST_CHECK, check)
            await connection.execute(schema.REPLACE_SETTING, CHECK, self._key.check_value())
        elif not self._key.matches(check):
            raise CatalogError(
                f"{self._pool.where}: the at-rest key is not the one this catalog was made with; "
                "put that key back (storage.at_rest_key_path)"
            )

    async def _check_v1_key(self, connection: Connection) -> None:
        """Warn at the start, not only at each look-up, if the key is not the one that 1.x used."""
        if self._v1_key is None:
            return
        failure = None
        for client, *stored in await connection.fetch(schema.SOME_V1_KEYS):
            try:
                self._v1_key.open(client, StoredKey(*stored))
            except CatalogError as error:
                failure = error
            else:
                return
        if failure is not None:
            _log.warning(ANOTHER_AES_KEY, where=self._pool.where, reason=str(failure))

    # --- keys -----------------------------------------------------------------------------------

    async def put_key(self, client: str, version: int, record: bytes) -> None:
        """Store a client's newest record; it is durable when this returns."""
        await self._keys.put(client, version, record)

    async def replace_key(
        self, client: str, version: int, record: bytes, *, expected: bytes | None
    ) -> bool:
        """Store a record only in the place of `expected`; return whether it is stored now."""
        return await self._keys.replace(client, version, record, expected)

    async def get_key(self, client: str, *, cached: bool = False) -> bytes | None:
        """Return the client's newest record; with `cached`, the last one seen in an outage."""
        return await self._keys.get(client, cached=cached)

    async def keys(self) -> list[KeyEntry]:
        """Return all stored records."""
        return await self._keys.entries()

    async def group_versions(self) -> dict[str, int]:
        """Return the version of each group's record."""
        return await self._keys.group_versions()

    async def put_v1_key(self, client: str, public_key: bytes) -> None:
        """Store a 1.x client's only key where 1.x would look for it; durable when this returns."""
        stored = self._needed_v1_key().seal(public_key)
        await self._ask(lambda found: found.execute(schema.PUT_V1_KEY, client, *stored))

    async def get_v1_key(self, client: str) -> bytes | None:
        """Return the 1.x client's key."""
        found = await self._ask(lambda found: found.fetchrow(schema.GET_V1_KEY, client))
        return None if found is None else self._needed_v1_key().open(client, StoredKey(*found))

    def _needed_v1_key(self) -> V1AtRestKey:
        if self._v1_key is None:
            raise CatalogError(
                "keys of 1.x clients need encryption.aes_key where the catalog is PostgreSQL"
            )
        return self._v1_key

    # --- metadata -------------------------------------------------------------------------------

    def note_message(self, publication: V1Publication) -> None:
        """Record who published a 1.x message."""
        if not self._retention_ms:
            return
        noted = self._pending.publish_message(publication)
        if noted and self._waiting is not None:
            self._waiting.published(publication)

    def note_event(self, event: str, batch_id: bytes, messages: int, at_ms: int) -> None:
        """Record an event of a batch or message."""
        if not self._retention_ms:
            return
        noted = self._pending.event(event, batch_id, messages, at_ms)
        if noted and self._waiting is not None:
            self._waiting.happened(event, batch_id, at_ms)

    async def merge(self, source: bytes, number: int, rows: list[tuple[Any, ...]]) -> None:
        """Add what another catalog has recorded of batches.

        `source`: 16 bytes for that catalog; `number`: above those of its earlier groups. A group
        that was added before is left out.
        """

        async def add(connection: Connection) -> None:
            async with connection.transaction():
                values = (source, number, self._now_ms())
                if await connection.fetchval(schema.ADVANCE, *values) and rows:
                    await connection.execute(schema.MERGE_BATCHES, *zip(*rows, strict=True))

        await self._ask(add)

    async def trace(self, batch_id: bytes) -> dict[str, Any] | None:
        """Return everything recorded of a batch."""
        row = await self._look(schema.TRACE, batch_id)
        return None if row is None else dict(zip(TRACE_COLUMNS, row, strict=True))

    async def trace_message(self, message_id: str) -> dict[str, str | None] | None:
        """Return everything recorded of a 1.x message."""
        row = await self._look(schema.TRACE_MESSAGE, message_id)
        return None if row is None else dict(row)

    def stats(self) -> dict[str, int | float | str]:
        """Return counters for the status.

        ``available`` is 0 while the database is unreachable or takes no writes, and ``database``
        says why. ``metadata_rows_waiting`` shows how many rows wait, ``metadata_rows_dropped`` how
        many were dropped for lack of memory.
        """
        away = self._writer.away or self._pool.outage
        return {
            "kind": "postgresql",
            "available": int(not away),
            "database": f"away: {away}" if away else "connected",
            "metadata_rows_waiting": len(self._pending),
            "metadata_rows_dropped": self._pending.dropped,
            **self._keys.counters.snapshot(),
            **self._writer.counters.snapshot(),
        }

    # --- the database ---------------------------------------------------------------------------

    async def _look(self, query: str, name: object) -> Any:
        """Write everything that waits, then return the row with that id."""
        if self._pool.open:
            try:
                await self._writer.flush()
            except FAILURES as error:
                raise self._pool.failed(error) from None
        return await self._ask(lambda connection: connection.fetchrow(query, name))

    async def _ask(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Run `work`, which must be safe to repeat; `CatalogError` if the database fails."""
        return await self._pool.ask(work, repeat=True)

    def _now_ms(self) -> int:
        return int(self._clock() * 1000)
