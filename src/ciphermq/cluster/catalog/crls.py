"""Stores the newest CRL of each CA in PostgreSQL, where several servers share it.

This module doesn't verify the CRLs. The caller verifies each row's CRL, and replaces it if it is
invalid or old. For the same reason, the table has no column for the CRL's sequence number: an
unverified, forged high number would keep real CRLs from being stored.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import asyncpg

from ciphermq._common import limits
from ciphermq.errors import CatalogError
from ciphermq.server.catalog import postgres_schema as schema
from ciphermq.server.catalog.postgres_pool import PostgresPool

_TABLE: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_revocation_lists (
        authority bytea PRIMARY KEY,
        der bytea NOT NULL
    )
"""
# Treat a stored value that is too large to be a CRL as empty, so that the database neither hashes
# it nor sends it to a server.
_FITS: Final = f"octet_length(r.der) <= {limits.MAX_CRL}"
_DIGEST: Final = f"CASE WHEN {_FITS} THEN sha256(r.der) ELSE sha256('') END"
_CHANGED: Final = f"""
    SELECT known.authority, {_DIGEST}, CASE WHEN {_FITS} THEN r.der ELSE '' END
    FROM unnest($1::bytea[], $2::bytea[]) AS known (authority, digest)
    LEFT JOIN ciphermq_revocation_lists r ON r.authority = known.authority
    WHERE {_DIGEST} <> known.digest
    LIMIT cardinality($1::bytea[])
"""  # noqa: S608  (only our own expressions are inserted)
_REPLACE: Final = f"""
    INSERT INTO ciphermq_revocation_lists AS r VALUES ($1, $2)
    ON CONFLICT (authority) DO UPDATE SET der = excluded.der WHERE {_DIGEST} = $3
"""  # noqa: S608


class StoredCrl(NamedTuple):
    """The content of the database row that holds a CA's CRL."""

    digest: bytes
    """SHA-256 of `der`."""
    der: bytes
    """The CRL. It is empty if there is no row, or if the row holds more than `limits.MAX_CRL`
    bytes."""


class PostgresCrls:
    """The table of shared CRLs. Every method raises `CatalogError` if the database fails."""

    def __init__(self, pool: PostgresPool) -> None:
        """Use the catalog's connection `pool`, which the catalog starts and stops."""
        self._pool = pool

    async def changed(self, known: Mapping[bytes, bytes]) -> dict[bytes, StoredCrl]:
        """Return the CRL rows that have changed since the caller last read them.

        `known` maps each row's key to the digest that the caller last saw there. The table is
        created if it is missing.
        """

        async def read(connection: Any) -> list[Any]:
            return list(await connection.fetch(_CHANGED, list(known), list(known.values())))

        try:
            rows = await self._pool.ask(read)
        except CatalogError as error:
            if not isinstance(error.__cause__, asyncpg.UndefinedTableError):
                raise
            await self._pool.ask(_create)
            rows = await self._pool.ask(read)
        return {ca: StoredCrl(digest, der) for ca, digest, der in rows}

    async def replace(self, ca: bytes, digest: bytes, der: bytes) -> None:
        """Store a CA's CRL, but only if the row's current CRL still has the hash `digest`.

        The condition matters because another server may have stored a newer CRL since the row was
        read.
        """
        await self._pool.ask(lambda each: each.execute(_REPLACE, ca, der, digest))


async def _create(connection: Any) -> None:
    async with connection.transaction():
        # The lock makes servers that start together create the table one after the other.
        await connection.execute("SELECT pg_advisory_xact_lock($1)", schema.LOCK)
        await connection.execute(_TABLE)
