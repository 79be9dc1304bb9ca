"""Stores queues, exchanges and bindings in PostgreSQL, where several servers share them.

A server with the embedded engine keeps its queues, exchanges and bindings in its journal, and
doesn't use this module. Here their settings are stored as JSON, so that an operator can read them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import accumulate
from typing import Any, Final, NamedTuple

import asyncpg
import msgspec

from ciphermq.cluster.catalog import losses, optional_indexes, payloads, v1_published
from ciphermq.cluster.catalog.losses import PostgresLosses
from ciphermq.cluster.catalog.payloads import PostgresPayloads
from ciphermq.cluster.catalog.topology_locks import TopologyLocks
from ciphermq.cluster.catalog.v1_published import PostgresV1Published
from ciphermq.errors import CatalogError, NotFound
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.catalog import postgres_schema as schema
from ciphermq.server.catalog.postgres_pool import PostgresPool

_TABLES: Final = """
    CREATE TABLE IF NOT EXISTS ciphermq_queues (name text PRIMARY KEY, settings text NOT NULL);
    CREATE TABLE IF NOT EXISTS ciphermq_exchanges (name text PRIMARY KEY, settings text NOT NULL);
    CREATE TABLE IF NOT EXISTS ciphermq_bindings (
        exchange text REFERENCES ciphermq_exchanges ON DELETE CASCADE,
        queue text REFERENCES ciphermq_queues ON DELETE CASCADE,
        routing_key text,
        PRIMARY KEY (exchange, queue, routing_key)
    );
    CREATE INDEX IF NOT EXISTS ciphermq_bindings_by_queue ON ciphermq_bindings (queue);
    CREATE TABLE IF NOT EXISTS ciphermq_leftovers (
        queue text PRIMARY KEY REFERENCES ciphermq_queues ON DELETE CASCADE
    );
    CREATE TABLE IF NOT EXISTS ciphermq_moved_back (since timestamptz NOT NULL DEFAULT now());
"""
_CREATED: Final = re.compile(r"CREATE (?:TABLE|INDEX) (?:IF NOT EXISTS )?(\w+)")
_MISSING: Final = "SELECT bool_or(to_regclass(name) IS NULL) FROM unnest($1::text[]) AS name"
_READ: Final = """
    SELECT 'queue', settings, '', '' FROM ciphermq_queues
    UNION ALL SELECT 'exchange', settings, '', '' FROM ciphermq_exchanges
    UNION ALL SELECT 'binding', exchange, queue, routing_key FROM ciphermq_bindings
"""
"""Reads the whole topology in one statement, so that the result is a consistent snapshot."""
_READ_PART: Final = """
    WITH bound AS (SELECT * FROM ciphermq_bindings WHERE exchange = $1 AND {})
    SELECT 'queue', settings, '', '' FROM ciphermq_queues
    WHERE name = ANY($2::text[] || ARRAY(SELECT queue FROM bound))
    UNION ALL SELECT 'exchange', settings, '', '' FROM ciphermq_exchanges WHERE name = $1
    UNION ALL SELECT 'binding', exchange, queue, routing_key FROM bound
"""
"""Reads one exchange, those of its bindings that meet a condition, their queues, and the queues
`$2`.
"""
_IS_THE_BINDING: Final = "queue = ANY($2::text[]) AND routing_key = $3"
_MAY_MATCH: Final = "substring(routing_key FROM '^[^*#]*') = ANY($3::text[])"
"""Holds for each binding of a direct or topic exchange that matches a routing key whose prefixes
are `$3`: what stands before the binding's first wildcard begins the key. The expression must stay
that of the index ``ciphermq_bindings_by_key`` in `optional_indexes`.
"""
_ADD: Final = "INSERT INTO ciphermq_{} VALUES ($1, $2) ON CONFLICT DO NOTHING"
_GET: Final = "SELECT settings FROM ciphermq_{} WHERE name = $1"
_LOCK_QUEUE: Final = "SELECT settings FROM ciphermq_queues WHERE name = $1 FOR UPDATE"
_UPDATE_QUEUE: Final = "UPDATE ciphermq_queues SET settings = $2 WHERE name = $1"
_REMOVE: Final = "DELETE FROM ciphermq_{} WHERE name = $1"
_BIND: Final = "INSERT INTO ciphermq_bindings VALUES ($1, $2, $3) ON CONFLICT DO NOTHING"
_UNBIND: Final = """
    DELETE FROM ciphermq_bindings WHERE exchange = $1 AND queue = $2 AND routing_key = $3
"""
_MARK_LEFTOVERS: Final = """
    INSERT INTO ciphermq_leftovers SELECT name FROM ciphermq_queues WHERE name = ANY($1::text[])
    ON CONFLICT DO NOTHING
"""
_LEFTOVERS: Final = "SELECT queue FROM ciphermq_leftovers"
_UNMARK_LEFTOVER: Final = "DELETE FROM ciphermq_leftovers WHERE queue = $1"
_FORGET: Final = """
    DELETE FROM ciphermq_queues
    WHERE name IN (SELECT queue FROM ciphermq_leftovers WHERE queue = ANY($1::text[]))
"""
_MOVED_BACK: Final = "SELECT EXISTS (SELECT FROM ciphermq_moved_back)"
_NOTE_MOVED_BACK: Final = """
    INSERT INTO ciphermq_moved_back SELECT WHERE NOT EXISTS (SELECT FROM ciphermq_moved_back)
"""
FORGET_MOVED_BACK: Final = "DELETE FROM ciphermq_moved_back"

_TABLE_OF: Final = {QueueSpec: "queues", ExchangeSpec: "exchanges"}


def _encode(spec: QueueSpec | ExchangeSpec) -> str:
    """Encode a queue's or an exchange's settings as JSON for its row.

    For a queue that has been updated, the JSON holds the originally declared settings, with the
    current settings under the key ``updated``. An older server ignores that key. If we overwrote
    the declared settings instead, the older server would think that the queue had been replaced by
    a different one.
    """
    stored: object = spec
    if isinstance(spec, QueueSpec) and spec.declared is not None:
        present = msgspec.structs.replace(spec, declared=None)
        stored = {**msgspec.to_builtins(spec.declared), "updated": present}
    return msgspec.json.encode(stored).decode()


def _decode[Spec: (QueueSpec, ExchangeSpec)](text: str, kind: type[Spec]) -> Spec:
    members = msgspec.json.decode(text)
    if (updated := members.pop("updated", None)) is not None:
        members = {**updated, "declared": members}
    return msgspec.convert(members, kind)


class SharedTopology(NamedTuple):
    """Queues, exchanges and bindings that are declared in the cluster."""

    queues: list[QueueSpec]
    exchanges: list[ExchangeSpec]
    bindings: list[Binding]


class PostgresTopology:
    """The topology that several servers share. A change is durable when its method returns.

    Every method raises `CatalogError` if the database fails.
    """

    def __init__(self, pool: PostgresPool) -> None:
        """Use the catalog's connection `pool`, which the catalog starts and stops."""
        self._pool = pool
        self.locks = TopologyLocks(pool, _decode)
        self.losses = PostgresLosses(pool)
        self.payloads = PostgresPayloads(pool)
        self.v1_published = PostgresV1Published(pool)

    def is_available(self) -> bool:
        """Return whether the database accepted writes at its last health check."""
        return not self._pool.outage

    async def start(self) -> None:
        """Create the tables and indexes that are missing."""

        async def create(connection: Any) -> None:
            async with connection.transaction():
                # The lock makes servers that start together create the tables one after the other.
                await connection.execute("SELECT pg_advisory_xact_lock($1)", schema.LOCK)
                for tables in _TABLES, payloads.TABLES, v1_published.TABLES, losses.TABLES:
                    # Run the statements only if something is missing. Even CREATE INDEX IF NOT
                    # EXISTS locks its table, which would block the other servers.
                    names = _CREATED.findall(tables)
                    if await connection.fetchval(_MISSING, names):
                        await connection.execute(tables)

        await self._pool.ask(create)
        await optional_indexes.add_missing(self._pool)

    async def read(self) -> SharedTopology:
        """Return all queues, exchanges and bindings that are declared now."""
        return await self._read(_READ)

    async def read_exchange(self, name: str, *, bindings: bool) -> SharedTopology:
        """Return an exchange if it exists and, with `bindings`, its bindings and their queues."""
        return await self._read(_READ_PART.format("true" if bindings else "false"), name, [])

    async def read_binding(self, binding: Binding) -> SharedTopology:
        """Return a binding, its exchange and its queue, as far as they exist."""
        query = _READ_PART.format(_IS_THE_BINDING)
        return await self._read(query, binding.exchange, [binding.queue], binding.routing_key)

    async def read_route(self, exchange: str, key: str) -> SharedTopology:
        """Return a direct or topic exchange, and the bindings and queues that may match `key`."""
        # The prefix with a final dot finds the pattern ``a.#`` for the key ``a``.
        prefixes = list(accumulate(key + ".", initial=""))
        return await self._read(_READ_PART.format(_MAY_MATCH), exchange, [], prefixes)

    async def _read(self, query: str, *values: object) -> SharedTopology:
        found = SharedTopology([], [], [])
        rows = await self._pool.ask(lambda connection: connection.fetch(query, *values))
        for kind, first, queue, key in rows:
            if kind == "queue":
                found.queues.append(_decode(first, QueueSpec))
            elif kind == "exchange":
                found.exchanges.append(_decode(first, ExchangeSpec))
            else:
                found.bindings.append(Binding(first, queue, key))
        return found

    async def queue(self, name: str) -> QueueSpec | None:
        """Return the settings of a queue, or None."""
        return await self.find(QueueSpec(name))

    async def find[Spec: (QueueSpec, ExchangeSpec)](self, spec: Spec) -> Spec | None:
        """Return the queue or exchange with the same name as `spec`, or None."""
        query = _GET.format(_TABLE_OF[type(spec)])
        found = await self._pool.ask(lambda connection: connection.fetchval(query, spec.name))
        return None if found is None else _decode(found, type(spec))

    async def add[Spec: (QueueSpec, ExchangeSpec)](self, spec: Spec) -> Spec:
        """Add a queue or an exchange unless its name exists, and return the stored settings.

        When the queues are moved from the cluster to a server's journal, the emptied queues stay in
        RabbitMQ, and the catalog marks them as leftovers. Adding such a queue again removes its
        mark.
        """
        table, text = _TABLE_OF[type(spec)], _encode(spec)

        async def add(connection: Any) -> str | None:
            await connection.execute(_ADD.format(table), spec.name, text)
            if isinstance(spec, QueueSpec):
                await connection.execute(_UNMARK_LEFTOVER, spec.name)
            found: str | None = await connection.fetchval(_GET.format(table), spec.name)
            return found

        found = await self._pool.ask(add)
        return spec if found is None else _decode(found, type(spec))

    async def update(self, name: str, change: Callable[[QueueSpec], QueueSpec]) -> QueueSpec | None:
        """Apply `change` to a queue's settings, under a lock on its row.

        Returns the new settings, or None if there is no such queue.
        """

        async def update(connection: Any) -> QueueSpec | None:
            async with connection.transaction():
                found = await connection.fetchval(_LOCK_QUEUE, name)
                if found is None:
                    return None
                spec = change(_decode(found, QueueSpec))
                await connection.execute(_UPDATE_QUEUE, name, _encode(spec))
                return spec

        return await self._pool.ask(update)

    async def remove(self, spec: QueueSpec | ExchangeSpec) -> None:
        """Remove a queue or an exchange, and its bindings."""
        query = _REMOVE.format(_TABLE_OF[type(spec)])
        await self._pool.ask(lambda connection: connection.execute(query, spec.name))

    async def bind(self, binding: Binding) -> None:
        """Add a binding; raise `NotFound` if the queue or the exchange is gone."""
        values = (binding.exchange, binding.queue, binding.routing_key)
        try:
            await self._pool.ask(lambda connection: connection.execute(_BIND, *values))
        except CatalogError as error:
            if isinstance(error.__cause__, asyncpg.ForeignKeyViolationError):
                raise NotFound(
                    f"queue {binding.queue!r} or exchange {binding.exchange!r} was deleted"
                ) from None
            raise

    async def unbind(self, binding: Binding) -> None:
        """Remove a binding."""
        values = (binding.exchange, binding.queue, binding.routing_key)
        await self._pool.ask(lambda connection: connection.execute(_UNBIND, *values))

    # --- leftovers: queues that were moved to a journal, but stay in RabbitMQ for late messages ---

    async def leave(self, queues: list[str]) -> None:
        """Mark these queues as leftovers: they have moved to a journal, but remain in RabbitMQ."""
        await self._pool.ask(lambda connection: connection.execute(_MARK_LEFTOVERS, queues))

    async def leftovers(self) -> set[str]:
        """Return the names of the queues that were moved to a journal but remain in RabbitMQ."""
        return {name for (name,) in await self._pool.ask(lambda each: each.fetch(_LEFTOVERS))}

    async def forget(self, queues: list[str]) -> None:
        """Delete those of `queues` from the catalog that are marked as moved to a journal."""
        await self._pool.ask(lambda connection: connection.execute(_FORGET, queues))

    async def has_moved_back(self) -> bool:
        """Return whether a server has begun or finished moving the queues back to its journal."""
        return bool(await self._pool.ask(lambda connection: connection.fetchval(_MOVED_BACK)))

    async def set_moved_back(self, *, moved: bool) -> None:
        """Record whether a server has begun or finished moving the queues back to its journal."""
        statement = _NOTE_MOVED_BACK if moved else FORGET_MOVED_BACK
        await self._pool.ask(lambda connection: connection.execute(statement))
