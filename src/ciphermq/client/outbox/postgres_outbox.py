"""The Outbox in PostgreSQL, as an application uses it. `sqlite_outbox` explains an Outbox."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Self, TypeVar
from weakref import WeakSet

from ciphermq._common import arguments, limits
from ciphermq._common.clock import from_source, now_ms
from ciphermq._common.quantities import Seconds
from ciphermq.client.database.application import ApplicationSide
from ciphermq.client.database.connection import OwnConnection
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.identity.identity import Identity
from ciphermq.client.outbox import key_order
from ciphermq.client.outbox.base import OutboxBase, RelayDatabase
from ciphermq.client.outbox.capacity import OutboxCapacity
from ciphermq.client.outbox.key_order import OrderKey
from ciphermq.client.outbox.ownership import OutboxOwner
from ciphermq.client.outbox.postgres_sequences import WaitingOrder
from ciphermq.client.outbox.postgres_tables import NOTIFY, TABLES, PostgresRelayDatabase
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.sqlite_outbox import adding_key
from ciphermq.client.sending.outgoing import outgoing_message
from ciphermq.client.sending.sealing import Route
from ciphermq.crypto.sealing.rows import RowKey
from ciphermq.errors import UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.message import OutgoingMessage, Payload

T = TypeVar("T")

OUTBOXES: Final[WeakSet[PostgresOutbox]] = WeakSet()
"""The Outboxes of this process, among which ``manage.py ciphermq_relay`` finds the project's."""


class PostgresOutbox(OutboxBase):
    """Stores messages in PostgreSQL, encrypted, in the application's own transactions.

    `Client.relay` or `Client.drain` sends them. Any number of relays may run, of which one is
    active. Threads and tasks may share an Outbox, and making one reads no file and opens no
    connection. Leaving its `with` block closes it.

    Args:
        database: Where the tables are, for the Outbox's own connection: a URL, libpq's `key=value`
            text, a SQLAlchemy engine, or Django's connection. `add` doesn't use it.
        identity: The sender's `Identity`, its directory or its name, as for `connect`. Rows are
            encrypted under it, and relays must connect with it.
        receipts: True, or a `Receipts` with other settings: keep each message until its receiver
            returns a receipt, and send it again if none comes.
        timeout: How long a statement on the Outbox's own connection may take.
        clock: Returns the time in seconds since 1970.
        prepare: Let a psycopg connection prepare the statement of `add`, which saves PostgreSQL the
            planning. The statement then stays in the session, which a pooler must support. Other
            libraries follow their own settings.

    Raises:
        UsageError: `database` is malformed, or `identity` is missing.
    """

    def __init__(
        self,
        database: object,
        *,
        identity: Identity | str | Path,
        receipts: bool | Receipts = False,
        timeout: Seconds = limits.STORE_TIMEOUT,
        clock: Callable[[], float] = time.time,
        prepare: bool = False,
    ) -> None:
        if not identity:
            raise UsageError("an Outbox in PostgreSQL encrypts its rows: give it an `identity`")
        self._adding = adding_key(identity)
        super().__init__(self._adding, receipts, from_source(clock))
        self._identity = identity
        self._database = database
        self._timeout = arguments.seconds("timeout", timeout)
        self._tables = TABLES.owned_by(OutboxOwner(identity))
        self._application = ApplicationSide(self._tables, prepare=prepare)
        self._own = self._connection()
        self._order = WaitingOrder()
        self._has_order_table = False
        OUTBOXES.add(self)

    @property
    def sender(self) -> str:
        """Internal: the name of its identity, which this opens."""
        return self._adding.identity.name

    @property
    def has_receipts(self) -> bool:
        """Internal: whether its messages ask for receipts."""
        return self._receipts is not None

    @staticmethod
    def schema_sql(since: int = 0) -> str:
        """Write the statements that create or upgrade the tables, for a migration.

        Args:
            since: The version that the tables have; 0 if there are none yet.

        Returns:
            One statement, which every driver can run.

        Raises:
            UsageError: There is no such version.
        """
        return TABLES.sql(since)

    def create_tables(self) -> None:
        """Create or upgrade the tables, unless that was done. Several processes may do so at once.

        Raises:
            StoreError: The database is down, or a right is missing.
        """
        self._own.create_tables()

    def close(self) -> None:
        """Close the Outbox's own connection. A relay has another.

        A later call connects again, and opens an identity that was given by name or directory anew.
        """
        self._own.close()
        self._keys = self._adding = adding_key(self._identity)
        self._capacity = OutboxCapacity()
        self._held_key = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- adding -----------------------------------------------------------------------------

    def add(
        self,
        connection: object,
        payload: Payload,
        *,
        to: str | Iterable[str],
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        key: OrderKey | None = None,
    ) -> str:
        """Store one message to be sent, in the open transaction of a blocking connection.

        Args:
            connection: A psycopg connection, SQLAlchemy's `Session` or `Connection`, or Django's
                connection.
            payload: Bytes, another buffer, or text, which is sent as UTF-8.
            to: The client or group that can open the messages, or up to 32 of them. Without
                `queue`, `exchange` and `routing_key`, the messages go to the inbox queue of each.
            queue: The queue to send to instead.
            exchange: The exchange to send through instead.
            routing_key: The routing key for `exchange`.
            headers: Application headers, sealed like the payload.
            content_type: The payload's media type, sealed like the payload.
            ttl: The time to live, counted from now. None: no expiry.
            delay: How long the broker waits before it delivers, at most 365 days.
            at: When the broker delivers, instead of `delay`. A time without a time zone is local
                time.
            key: Messages with the same key, receiver and queue take effect in order: each leaves
                the Outbox when the one before has its receipt. It needs receipts, and no `ttl`.

        Returns:
            The `Message.id` that its receivers will see.

        Raises:
            UsageError: An argument is invalid, or the connection is in autocommit mode and has no
                open transaction.
            BatchTooLarge: A message has more than 1 MiB with its headers, or the names don't fit a
                batch's header.
            OutboxFull: Too many messages for this destination lack a receipt.
            StoreError: The database is down, or a table or a right is missing.
            IdentityError: The identity can't be opened, or its certificate is not valid.
        """
        message = outgoing_message(payload, headers, content_type)
        addition = self._addition(to, queue, exchange, routing_key, ttl, delay, at, key=key)
        adding = self._add([message], addition, self._adding.get())
        added = self._application.run(connection, adding)
        return ids.message_id(added[0][0], 0)

    def add_many(
        self,
        connection: object,
        messages: Iterable[Payload | OutgoingMessage],
        *,
        to: str | Iterable[str],
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        source: str | None = None,
        position: int = 0,
        message_ids: list[str] | None = None,
    ) -> int:
        """Store many messages to be sent, in the open transaction of a blocking connection.

        Args:
            connection: A psycopg connection, SQLAlchemy's `Session` or `Connection`, or Django's
                connection.
            messages: Payloads, or `OutgoingMessage` objects.
            to: The client or group that can open the messages, or up to 32 of them. Without
                `queue`, `exchange` and `routing_key`, the messages go to the inbox queue of each.
            queue: The queue to send to instead.
            exchange: The exchange to send through instead.
            routing_key: The routing key for `exchange`.
            ttl: The time to live, counted from now. None: no expiry.
            delay: How long the broker waits before it delivers, at most 365 days.
            at: When the broker delivers, instead of `delay`. A time without a time zone is local
                time.
            source: A name for where the messages were read from.
            position: How far `source` has been read. It is stored in the same transaction, so that
                `position` tells where to continue after a crash.
            message_ids: A list to which the messages' ids are appended.

        Returns:
            The number of stored messages.

        Raises:
            UsageError: An argument is invalid, or the connection is in autocommit mode and has no
                open transaction.
            BatchTooLarge: A message has more than 1 MiB with its headers, or the names don't fit a
                batch's header.
            OutboxFull: Too many messages for this destination lack a receipt.
            StoreError: The database is down, or a table or a right is missing.
            IdentityError: The identity can't be opened, or its certificate is not valid.
        """
        source, position = self._checked_source(source, position, message_ids)
        addition = self._addition(to, queue, exchange, routing_key, ttl, delay, at)
        key = self._adding.get()
        added = self._application.run(
            connection, self._add(messages, addition, key, source, position)
        )
        return self._counted(added, message_ids)

    async def add_async(
        self,
        connection: object,
        payload: Payload,
        *,
        to: str | Iterable[str],
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        key: OrderKey | None = None,
    ) -> str:
        """Store one message to be sent, in the open transaction of an asynchronous connection.

        Args:
            connection: An asyncpg connection, psycopg's `AsyncConnection`, or SQLAlchemy's
                `AsyncSession` or `AsyncConnection`.
            payload: Bytes, another buffer, or text, which is sent as UTF-8.
            to: The client or group that can open the messages, or up to 32 of them. Without
                `queue`, `exchange` and `routing_key`, the messages go to the inbox queue of each.
            queue: The queue to send to instead.
            exchange: The exchange to send through instead.
            routing_key: The routing key for `exchange`.
            headers: Application headers, sealed like the payload.
            content_type: The payload's media type, sealed like the payload.
            ttl: The time to live, counted from now. None: no expiry.
            delay: How long the broker waits before it delivers, at most 365 days.
            at: When the broker delivers, instead of `delay`. A time without a time zone is local
                time.
            key: Messages with the same key, receiver and queue take effect in order: each leaves
                the Outbox when the one before has its receipt. It needs receipts, and no `ttl`.

        Returns:
            The `Message.id` that its receivers will see.

        Raises:
            UsageError: An argument is invalid, or the connection is in autocommit mode and has no
                open transaction.
            BatchTooLarge: A message has more than 1 MiB with its headers, or the names don't fit a
                batch's header.
            OutboxFull: Too many messages for this destination lack a receipt.
            StoreError: The database is down, or a table or a right is missing.
            IdentityError: The identity can't be opened, or its certificate is not valid.

        Cancellation:
            Messages may have been stored: roll the transaction back.
        """
        message = outgoing_message(payload, headers, content_type)
        addition = self._addition(to, queue, exchange, routing_key, ttl, delay, at, key=key)
        adding = self._add([message], addition, await self._adding.get_async())
        added = await self._application.run_async(connection, adding)
        return ids.message_id(added[0][0], 0)

    async def add_many_async(
        self,
        connection: object,
        messages: Iterable[Payload | OutgoingMessage],
        *,
        to: str | Iterable[str],
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
        source: str | None = None,
        position: int = 0,
        message_ids: list[str] | None = None,
    ) -> int:
        """Store many messages to be sent, in the open transaction of an asynchronous connection.

        Args:
            connection: An asyncpg connection, psycopg's `AsyncConnection`, or SQLAlchemy's
                `AsyncSession` or `AsyncConnection`.
            messages: Payloads, or `OutgoingMessage` objects.
            to: The client or group that can open the messages, or up to 32 of them. Without
                `queue`, `exchange` and `routing_key`, the messages go to the inbox queue of each.
            queue: The queue to send to instead.
            exchange: The exchange to send through instead.
            routing_key: The routing key for `exchange`.
            ttl: The time to live, counted from now. None: no expiry.
            delay: How long the broker waits before it delivers, at most 365 days.
            at: When the broker delivers, instead of `delay`. A time without a time zone is local
                time.
            source: A name for where the messages were read from.
            position: How far `source` has been read. It is stored in the same transaction, so that
                `position` tells where to continue after a crash.
            message_ids: A list to which the messages' ids are appended.

        Returns:
            The number of stored messages.

        Raises:
            UsageError: An argument is invalid, or the connection is in autocommit mode and has no
                open transaction.
            BatchTooLarge: A message has more than 1 MiB with its headers, or the names don't fit a
                batch's header.
            OutboxFull: Too many messages for this destination lack a receipt.
            StoreError: The database is down, or a table or a right is missing.
            IdentityError: The identity can't be opened, or its certificate is not valid.

        Cancellation:
            Messages may have been stored: roll the transaction back.
        """
        source, position = self._checked_source(source, position, message_ids)
        addition = self._addition(to, queue, exchange, routing_key, ttl, delay, at)
        key = await self._adding.get_async()
        added = await self._application.run_async(
            connection, self._add(messages, addition, key, source, position)
        )
        return self._counted(added, message_ids)

    def _add_message(
        self, connection: object, payload: Payload, *, receipts: bool, **options: Any
    ) -> str:
        """Do what `add` does, and ask for a receipt only with `receipts`."""
        adding = self._add_one(payload, self._adding.get(), receipts=receipts, **options)
        return ids.message_id(self._application.run(connection, adding)[0][0], 0)

    async def _add_message_async(
        self, connection: object, payload: Payload, *, receipts: bool, **options: Any
    ) -> str:
        """Do what `add_async` does, and ask for a receipt only with `receipts`."""
        key = await self._adding.get_async()
        adding = self._add_one(payload, key, receipts=receipts, **options)
        return ids.message_id((await self._application.run_async(connection, adding))[0][0], 0)

    def _add_task(
        self, connection: object | None, payload: bytes, *, receipt: bool, **where: Any
    ) -> None:
        """Do what `add` does, for a task queue. Without a `connection`, the message is committed on
        the Outbox's own. Without `receipt`, the broker's confirmation settles it."""
        if connection is not None:
            self._add_message(connection, payload, receipts=receipt, **where)
        else:
            self._write(self._add_one(payload, self._adding.get(), receipts=receipt, **where))

    # --- the database -----------------------------------------------------------------------

    def _connection(self) -> OwnConnection:
        return OwnConnection(self._database, self._tables, timeout=self._timeout)

    def _wake_other_process(self) -> None:
        # Its thread may not start, and the caller must not take its commit for failed.
        with suppress(OSError, RuntimeError):
            self._own.notify(NOTIFY)

    def _place(self) -> str:
        return self._own.place

    def _read(self, operation: Operation[T]) -> T:
        return self._own.read(operation)

    async def _read_async(self, operation: Operation[T]) -> T:
        return await self._own.read_async(operation)

    def _write(self, operation: Operation[T]) -> T:
        return self._own.run(operation)

    def _route_number(self, route: Route, key: RowKey) -> Operation[int]:
        yield from ()  # `_insert` stores the route and the key
        names = ",".join(route.to), route.exchange, route.routing_key
        if any("\0" in name for name in names):
            raise UsageError("PostgreSQL can't store a route with a NUL character in its names")
        # Computed, so that transactions that don't see each other agree on it.
        digest = hashlib.sha256("\0".join(names).encode()).digest()
        return int.from_bytes(digest[:8], "big") >> 1

    def _insert(self, row: tuple[object, ...], route: Route, key: RowKey) -> Operation[int]:
        store_names = Sql(
            "WITH new_key AS (INSERT INTO ciphermq_outbox_key (id, sealed, made_ms)"
            " SELECT $1::bytea, $2::bytea, $3::bigint"
            " WHERE NOT EXISTS (SELECT 1 FROM ciphermq_outbox_key WHERE id = $1::bytea))"
            " INSERT INTO ciphermq_outbox_route (id, receivers, exchange, routing_key)"
            " SELECT $4::bigint, $5::text, $6::text, $7::text"
            " WHERE NOT EXISTS (SELECT 1 FROM ciphermq_outbox_route WHERE id = $4::bigint)",
            *(key.id, key.sealed, now_ms()),
            *(row[0], ",".join(route.to), route.exchange, route.routing_key),
        )
        return (yield from self._order.insert(row, store_names))

    def _require_order_table(self) -> Operation[None]:
        self._has_order_table = self._has_order_table or (yield from key_order.has_table())
        if not self._has_order_table:
            raise TABLES.error(key_order.NOT_MIGRATED)

    def _relay_database(self, *, standby: bool) -> RelayDatabase:
        return PostgresRelayDatabase(self._connection())
