"""Stores the digests of recently published 1.x messages in PostgreSQL, for all servers.

A 1.x client that gets no answer publishes its message again, perhaps to another server. These
digests let that server detect the duplicate.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from ciphermq.server.catalog.postgres_pool import PostgresPool

TABLES: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_onex_published (
        client text,
        id bytea,
        mark bytea NOT NULL,
        at_ms bigint NOT NULL,
        PRIMARY KEY (client, id)
    );
    CREATE INDEX IF NOT EXISTS ciphermq_onex_published_by_age ON ciphermq_onex_published (at_ms);
"""
_FIND: Final = """
    SELECT p.client, p.id, p.mark FROM unnest($1::text[], $2::bytea[]) AS wanted (client, id)
    JOIN ciphermq_onex_published p ON p.client = wanted.client AND p.id = wanted.id
    WHERE p.at_ms > $3
"""
_ADD: Final = """
    INSERT INTO ciphermq_onex_published
    SELECT * FROM unnest($1::text[], $2::bytea[], $3::bytea[], $4::bigint[])
    ON CONFLICT (client, id) DO UPDATE SET mark = excluded.mark, at_ms = excluded.at_ms
"""
_PRUNE: Final = "DELETE FROM ciphermq_onex_published WHERE at_ms <= $1"

MessageKey = tuple[str, bytes]
"""A client, and the internal id of its message."""


class V1Digest(NamedTuple):
    """The record of a published 1.x message, by which a duplicate is recognised."""

    client: str
    id: bytes
    digest: bytes
    """The hash of the message's text, stored in the column ``mark``."""
    at_ms: int


class PostgresV1Published:
    """The table of the 1.x messages that any server has stored recently.

    Every method raises `CatalogError` if the database fails.
    """

    def __init__(self, pool: PostgresPool) -> None:
        self._pool = pool

    async def find(self, keys: Iterable[MessageKey], since_ms: int) -> dict[MessageKey, bytes]:
        """Return the digests of the messages that were published after `since_ms`."""
        clients, ids = zip(*keys, strict=True)
        rows = await self._pool.ask(lambda each: each.fetch(_FIND, clients, ids, since_ms))
        return {(client, message_id): digest for client, message_id, digest in rows}

    async def add(self, digests: Iterable[V1Digest]) -> None:
        """Record published messages durably. Each pair of client and id may appear only once."""
        columns = tuple(zip(*digests, strict=True))
        await self._pool.ask(lambda each: each.execute(_ADD, *columns))

    async def prune(self, before_ms: int) -> None:
        """Delete the rows of messages that were published before `before_ms`."""
        await self._pool.ask(lambda each: each.execute(_PRUNE, before_ms))
