"""Stores requests to renew certificates and the CA's answers, in one row for each holder.

All of this data is public, and can be requested again. The table is created at its first use and is
not part of the versioned schema.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from sqlite3 import Connection
from typing import Any, Final, NamedTuple

from ciphermq.errors import CatalogError
from ciphermq.server.catalog import postgres_schema
from ciphermq.server.catalog.postgres_pool import PostgresPool

_TABLE: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_renewals (
        holder text PRIMARY KEY,
        request bytea NOT NULL,
        answer bytea NOT NULL,
        refusal text NOT NULL
    )
"""
_SELECT: Final = "SELECT holder, request, answer, refusal FROM ciphermq_renewals"
_UPSERT: Final = (
    "INSERT INTO ciphermq_renewals VALUES ($1, $2, $3, $4) ON CONFLICT (holder) DO UPDATE SET "
)
_UNDEFINED_TABLE: Final = "42P01"


class RenewalRow(NamedTuple):
    """The renewal state of one client or server. An empty field means that it has no such item."""

    holder: str
    request: bytes = b""
    """The last renewal request of the client or server, until the CA has answered it."""
    answer: bytes = b""
    refusal: str = ""
    """Why the CA last refused this client's or server's request."""


class RenewalTable(ABC):
    """The table in SQLite or PostgreSQL. Methods raise `CatalogError` if the database fails."""

    @abstractmethod
    async def _run(self, statement: str, *values: object) -> list[Any]:
        """Run a statement durably, and return its rows."""

    async def get(self, holder: str) -> RenewalRow:
        """Return the renewal state of the client or server `holder`, which may be empty."""
        rows = await self._run(f"{_SELECT} WHERE holder = $1", holder)
        return RenewalRow(*rows[0]) if rows else RenewalRow(holder)

    async def rows(self, after: str, most: int) -> list[RenewalRow]:
        """Return up to `most` rows whose holders sort after `after`, in that order."""
        rows = await self._run(f"{_SELECT} WHERE holder > $1 ORDER BY holder LIMIT $2", after, most)
        return [RenewalRow(*row) for row in rows]

    async def put_request(self, holder: str, request: bytes) -> None:
        """Store a request in place of the former one."""
        await self._run(_UPSERT + "request = excluded.request", *RenewalRow(holder, request))

    async def put_answer(self, holder: str, answer: bytes) -> None:
        """Store an answer, and clear the holder's request and refusal."""
        changes = "request = excluded.request, answer = excluded.answer, refusal = ''"
        await self._run(_UPSERT + changes, *RenewalRow(holder, answer=answer))

    async def put_refusal(self, holder: str, refusal: str) -> None:
        """Store the CA's refusal. The request stays, because an operator may remove the cause."""
        row = RenewalRow(holder, refusal=refusal)
        await self._run(_UPSERT + "refusal = excluded.refusal", *row)


class SqliteRenewals(RenewalTable):
    """The table in a SQLite catalog. It runs statements through `SqliteCatalog.store`."""

    def __init__(self, store: Callable[[Callable[[Connection], object]], Awaitable[None]]) -> None:
        self._store = store

    async def _run(self, statement: str, *values: object) -> list[Any]:
        rows: list[Any] = []

        def run(connection: Connection) -> None:
            connection.execute(_TABLE.replace("bytea", "blob"))
            rows[:] = connection.execute(statement.replace("$", "?"), values).fetchall()

        await self._store(run)
        return rows


class PostgresRenewals(RenewalTable):
    """The table in PostgreSQL, where all servers share it."""

    def __init__(self, pool: PostgresPool) -> None:
        self._pool = pool

    async def _run(self, statement: str, *values: object) -> list[Any]:
        async def run(connection: Any) -> list[Any]:
            return list(await connection.fetch(statement, *values))

        try:
            return await self._pool.ask(run, retry=True)
        except CatalogError as error:
            if getattr(error.__cause__, "sqlstate", None) != _UNDEFINED_TABLE:
                raise
        await self._pool.ask(_create)
        return await self._pool.ask(run)


async def _create(connection: Any) -> None:
    async with connection.transaction():
        # Wait for any other server that is creating the table too.
        await connection.execute("SELECT pg_advisory_xact_lock($1)", postgres_schema.LOCK)
        await connection.execute(_TABLE)
