"""The Outbox: stores a message in the same transaction as the data that it is about.

An application that writes "order taken" into its database and then sends a message about it can
crash between the two. So it writes the message into the same database, in the same transaction::

    with outbox.transaction() as db:
        db.execute("INSERT INTO orders ...")
        outbox.add(b"...", to="billing")

A relay (`Client.relay`), in this process or another, does the rest: it seals the message, commits
the sealed bytes, sends them until they are confirmed, and deletes them. After a crash at any point
it continues with the same bytes, which broker and receivers deduplicate by their id::

    before the sealed bytes are committed    nothing was sent; they are sealed anew
    after that, before the confirmation      the same bytes go again and are stored once
    after it, before the deletion            the same

The broker remembers ids for ten minutes. Bytes that are sent again later may be stored a second
time; a receiver's Inbox drops them. Sealed messages can be sent at any later time, unless they had
a time to live and it is over: then they are moved to `failed`.

Waiting messages are not sealed yet, and only the file's mode (0600) protects them. Sealing
overwrites them in the file; in SQLite's log beside it they are overwritten when the relay is idle.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Self

import msgspec

from ciphermq._common import limits
from ciphermq._common.clock import from_source
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.client.sending.outbox_tables import (
    SCHEMA,
)
from ciphermq.client.sending.outgoing import due_ms, expiry_ms, outgoing_message
from ciphermq.client.sending.sealing import Route
from ciphermq.client.sending.splitting import bodies
from ciphermq.client.sqlite import SqliteStore
from ciphermq.errors import StoreError, UsageError
from ciphermq.protocol.message import OutgoingMessage, Payload


class FailedMessages(msgspec.Struct, frozen=True):
    """Messages of an Outbox that will never be sent.

    Attributes:
        receivers: The clients and groups that they were for.
        exchange: Their exchange; empty for the default exchange.
        routing_key: Their routing key or queue; empty for inbox queues.
        count: The number of messages.
        code: The `code` of the error.
        detail: The text of the error.
        at_ms: When they failed, in milliseconds since 1970.
    """

    receivers: tuple[str, ...]
    exchange: str
    routing_key: str
    count: int
    code: str
    detail: str
    at_ms: int


class Outbox:
    """Stores messages in SQLite, in the same transaction as the data that they are about.

    `Client.relay` or `Client.drain` sends them, and deletes them once they are confirmed. They are
    not sealed until then. Use an Outbox in the thread and the process that made it; the relay has a
    connection of its own. Leaving its `with` block closes it.

    Args:
        where: A file for the Outbox alone, created if needed, or the application's own connection.
            That keeps its settings, which decide how durable a commit is.
        timeout: How long to wait for another process that is writing to the file.
        clock: Returns the time in seconds since 1970.

    Raises:
        StoreError: The database can't be used.
    """

    def __init__(
        self,
        where: str | Path | sqlite3.Connection,
        *,
        timeout: Seconds = limits.STORE_TIMEOUT,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._clock = from_source(clock)
        self._store = SqliteStore(
            where, name="outbox", schema=SCHEMA, failure=StoreError, timeout=to_seconds(timeout)
        )

    def close(self) -> None:
        """Close the file. An application's own connection stays open."""
        self._store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- adding -----------------------------------------------------------------------------

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Commit the writes and the added messages of a `with` block together.

        If the block raises, nothing is committed. An application that begins transactions on its
        own connection doesn't need this, since `add` joins an open one.

        Yields:
            The database connection, inside a transaction.

        Raises:
            StoreError: The Outbox can't be written.
            UsageError: A transaction is open already, or the block has committed or rolled back.
        """
        with self._store.transaction() as connection:
            yield connection

    def add(
        self,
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
    ) -> None:
        """Store one message to be sent, in the open transaction or in one of its own.

        Args:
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

        Raises:
            UsageError: An argument is invalid, or no transaction is open on an application's
                connection that is in autocommit mode.
            BatchTooLarge: A message has more than 1 MiB with its headers, or the names don't fit a
                batch's header.
            StoreError: The Outbox can't be written.
        """
        message = outgoing_message(payload, headers, content_type)
        self.add_many(
            [message],
            to=to,
            queue=queue,
            exchange=exchange,
            routing_key=routing_key,
            ttl=ttl,
            delay=delay,
            at=at,
        )

    def add_many(
        self,
        messages: Iterable[Payload | OutgoingMessage],
        *,
        to: str | Iterable[str],
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        ttl: Seconds | None = None,
        source: str | None = None,
        position: int = 0,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> int:
        """Store many messages to be sent, in the open transaction or in one of its own.

        Args:
            messages: Payloads, or `OutgoingMessage` objects.
            to: The client or group that can open the messages, or up to 32 of them. Without
                `queue`, `exchange` and `routing_key`, the messages go to the inbox queue of each.
            queue: The queue to send to instead.
            exchange: The exchange to send through instead.
            routing_key: The routing key for `exchange`.
            ttl: The time to live, counted from now. None: no expiry.
            source: A name for where the messages were read from.
            position: How far `source` has been read. It is stored in the same transaction, so that
                `Outbox.position` tells where to continue after a crash.
            delay: How long the broker waits before it delivers, at most 365 days.
            at: When the broker delivers, instead of `delay`. A time without a time zone is local
                time.

        Returns:
            The number of stored messages.

        Raises:
            UsageError: An argument is invalid, or no transaction is open on an application's
                connection that is in autocommit mode.
            BatchTooLarge: A message has more than 1 MiB with its headers, or the names don't fit a
                batch's header.
            StoreError: The Outbox can't be written.
        """
        route = Route.of(to, queue=queue, exchange=exchange, routing_key=routing_key)
        now = int(self._clock() * 1000)
        expires_ms = expiry_ms(now, ttl)
        due = due_ms(now, delay, at, expires_ms)
        added = 0
        with self._store.joined():
            number = self._route(route)
            # Any broker takes it: a message that is refused later would hold up those behind it.
            for body in bodies(messages, most=limits.COMMON_PLAINTEXT):
                self._store.run(
                    "INSERT INTO ciphermq_outbox_waiting (route, count, expires_ms, body, due_ms)"
                    " VALUES (?, ?, ?, ?, ?)",
                    (number, body.count, expires_ms, body.data, due),
                )
                added += body.count
            if source is not None:
                self._store.run(
                    "INSERT OR REPLACE INTO ciphermq_outbox_source VALUES (?, ?)",
                    (source, position),
                )
        return added

    def position(self, source: str) -> int:
        """Look up how far a source has been added.

        Args:
            source: The name that was given to `add_many`.

        Returns:
            The last stored position, or 0.

        Raises:
            StoreError: The Outbox can't be read.
        """
        rows = self._store.ask(
            "SELECT position FROM ciphermq_outbox_source WHERE source = ?", (source,)
        )
        return int(rows[0][0]) if rows else 0

    def _route(self, route: Route) -> int:
        key = (",".join(route.to), route.exchange, route.routing_key)
        # Not cached between calls: the transaction that made it may be rolled back.
        self._store.run(
            "INSERT OR IGNORE INTO ciphermq_outbox_route (receivers, exchange, routing_key)"
            " VALUES (?, ?, ?)",
            key,
        )
        rows = self._store.ask(
            "SELECT id FROM ciphermq_outbox_route"
            " WHERE receivers = ? AND exchange = ? AND routing_key = ?",
            key,
        )
        return int(rows[0][0])

    # --- looking ----------------------------------------------------------------------------

    @property
    def promised(self) -> int:
        """The number of messages that were added and are not known to be confirmed or failed."""
        rows = self._store.ask(
            "SELECT (SELECT coalesce(sum(count), 0) FROM ciphermq_outbox_waiting)"
            " + (SELECT coalesce(sum(count), 0) FROM ciphermq_outbox_sealed)"
        )
        return int(rows[0][0])

    def failed(self) -> list[FailedMessages]:
        """List the messages that will never be sent, for example because they have expired.

        An earlier attempt whose confirmation was lost may have delivered them all the same.

        Returns:
            A `FailedMessages` for each batch, oldest first. The payloads are not kept.

        Raises:
            StoreError: The Outbox can't be read.
        """
        rows = self._store.ask(
            "SELECT receivers, exchange, routing_key, count, code, detail, at_ms"
            " FROM ciphermq_outbox_failed f JOIN ciphermq_outbox_route r ON r.id = f.route"
            " ORDER BY f.seq"
        )
        return [FailedMessages(tuple(row[0].split(",")), *row[1:]) for row in rows]

    @property
    def path(self) -> Path:
        """The database's file.

        Raises:
            UsageError: The database is in memory only.
        """
        if self._store.path is None:
            raise UsageError("an Outbox in memory can't be relayed: a crash would lose it")
        return self._store.path
