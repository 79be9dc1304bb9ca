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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple, Self

import msgspec

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.client.sending.batching import (
    BatchGroup,
    BatchItem,
    bodies,
    due_ms,
    expiry_ms,
    outgoing_message,
)
from ciphermq.client.sending.sealing import Route
from ciphermq.client.sqlite import SqliteStore
from ciphermq.errors import StoreError, UsageError
from ciphermq.protocol import body
from ciphermq.protocol.body import Body
from ciphermq.protocol.message import OutgoingMessage, Payload

_TABLES: Final = """
    CREATE TABLE ciphermq_outbox_route (
        id INTEGER PRIMARY KEY,
        receivers TEXT NOT NULL,
        exchange TEXT NOT NULL,
        routing_key TEXT NOT NULL,
        UNIQUE (receivers, exchange, routing_key)
    );
    CREATE TABLE ciphermq_outbox_waiting (
        seq INTEGER PRIMARY KEY AUTOINCREMENT,
        route INTEGER NOT NULL,
        count INTEGER NOT NULL,
        expires_ms INTEGER NOT NULL,
        body BLOB NOT NULL
    );
    CREATE INDEX ciphermq_outbox_waiting_by_route ON ciphermq_outbox_waiting (route, seq);
    CREATE TABLE ciphermq_outbox_sealed (
        seq INTEGER PRIMARY KEY AUTOINCREMENT,
        route INTEGER NOT NULL,
        count INTEGER NOT NULL,
        sealed BLOB NOT NULL
    );
    CREATE TABLE ciphermq_outbox_failed (
        seq INTEGER PRIMARY KEY AUTOINCREMENT,
        route INTEGER NOT NULL,
        count INTEGER NOT NULL,
        code TEXT NOT NULL,
        detail TEXT NOT NULL,
        at_ms INTEGER NOT NULL
    );
    CREATE TABLE ciphermq_outbox_source (
        source TEXT PRIMARY KEY,
        position INTEGER NOT NULL
    );
    CREATE TABLE ciphermq_outbox_sender (name TEXT NOT NULL)
"""
_DELAYS: Final = """
    ALTER TABLE ciphermq_outbox_waiting ADD COLUMN due_ms INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE ciphermq_outbox_sealed ADD COLUMN due_ms INTEGER NOT NULL DEFAULT 0
"""
SCHEMA: Final = (_TABLES, _DELAYS)
"""A script for each version."""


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
        self._clock = clock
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


class WaitingMessages(NamedTuple):
    """Messages that will share a batch."""

    route: int
    rows: tuple[int, ...]
    body: Body
    expires_ms: int
    due_ms: int = 0


class SealedRow(msgspec.Struct, frozen=True, order=True):
    """A sealed batch that is not known to be confirmed; sorts in the order of sealing."""

    seq: int
    route: int
    count: int
    due_ms: int = 0


class BatchToStore(NamedTuple):
    """A sealed batch to be stored in place of its messages."""

    waiting: WaitingMessages
    data: bytes


class FailedBatch(NamedTuple):
    """A batch that can never be sent."""

    row: SealedRow
    code: str
    detail: str


class ExpiredMessages(NamedTuple):
    """Messages that expired before they could be sealed."""

    waiting: WaitingMessages
    code: str
    detail: str


class OutboxTables:
    """An Outbox's tables, for the relay."""

    def __init__(self, path: Path) -> None:
        self._store = SqliteStore(
            path, name="outbox", schema=SCHEMA, failure=StoreError, guest=True
        )
        self.wipe_log = self._store.wipe_log

    def close(self) -> None:
        """Close the file."""
        self._store.close()

    def claim(self, name: str) -> None:
        """Let client `name` seal the batches from now on. Raises `UsageError` while another
        client's are unconfirmed: the broker accepts a batch only from its sender."""
        with self._store.transaction():
            names = [row[0] for row in self._store.ask("SELECT name FROM ciphermq_outbox_sender")]
            sealed = self._store.ask("SELECT 1 FROM ciphermq_outbox_sealed LIMIT 1")
            if sealed and names and names != [name]:
                raise UsageError(
                    f"this outbox ({self._store.place}) has batches sealed by {names[0]!r} on "
                    f"their way: relay them as {names[0]!r}, not as {name!r}"
                )
            self._store.run("DELETE FROM ciphermq_outbox_sender")
            self._store.run("INSERT INTO ciphermq_outbox_sender VALUES (?)", (name,))

    def routes(self) -> dict[int, Route]:
        """All routes, by number."""
        rows = self._store.ask(
            "SELECT id, receivers, exchange, routing_key FROM ciphermq_outbox_route"
        )
        return {row[0]: Route(row[1].split(","), row[2], row[3]) for row in rows}

    def sealed(self) -> list[SealedRow]:
        """The batches that an earlier run has sealed, oldest first."""
        return [
            SealedRow(*row)
            for row in self._store.ask(
                "SELECT seq, route, count, due_ms FROM ciphermq_outbox_sealed ORDER BY seq"
            )
        ]

    def empty(self) -> bool:
        """Whether no message is unconfirmed."""
        ((left,),) = self._store.ask(
            "SELECT EXISTS (SELECT 1 FROM ciphermq_outbox_waiting)"
            " OR EXISTS (SELECT 1 FROM ciphermq_outbox_sealed)"
        )
        return not left

    def load(self, seq: int) -> bytes:
        """A sealed batch's bytes."""
        rows = self._store.ask("SELECT sealed FROM ciphermq_outbox_sealed WHERE seq = ?", (seq,))
        return bytes(rows[0][0])

    def waiting(self, capacity: dict[int, int], most: int) -> list[WaitingMessages]:
        """The messages to seal next, `most` batches in all: for each route as many as it has
        `capacity` for (an unknown route: any number). The route with the oldest message comes
        first."""
        found: list[WaitingMessages] = []
        heads = self._store.ask(
            "SELECT r.id, (SELECT min(seq) FROM ciphermq_outbox_waiting w WHERE w.route = r.id)"
            " AS first FROM ciphermq_outbox_route r WHERE first IS NOT NULL ORDER BY first"
        )
        for route, _ in heads:
            batches = min(capacity.get(route, most), most - len(found))
            if batches > 0:
                found += self._waiting_of(route, batches)
        return found

    def _waiting_of(self, route: int, batches: int) -> list[WaitingMessages]:
        groups: list[BatchGroup[_Row]] = []
        for seq, expires_ms, data, due in self._store.each(
            "SELECT seq, expires_ms, body, due_ms FROM ciphermq_outbox_waiting WHERE route = ?"
            " ORDER BY seq",
            (route,),
        ):
            row = _Row(seq, expires_ms, data, due)
            if groups and groups[-1].add(row, limits.SEND_BATCH, limits.MAX_BATCH_MESSAGES):
                continue
            if len(groups) == batches:
                break
            groups.append(BatchGroup(row))
        return [_waiting_messages(route, group) for group in groups]

    def move(
        self,
        *,
        sealed: Sequence[BatchToStore] = (),
        confirmed: Sequence[int] = (),
        failed: Sequence[FailedBatch] = (),
        lost: Sequence[ExpiredMessages] = (),
    ) -> list[SealedRow]:
        """Commit together what was sealed, confirmed, and can't be sent. Returns the new rows."""
        added = []
        with self._store.transaction():
            for seq in confirmed:
                self._store.run("DELETE FROM ciphermq_outbox_sealed WHERE seq = ?", (seq,))
            for failing in failed:
                self._fail(failing)
            for waiting, data in sealed:
                # Delete before insert: the sealed bytes then overwrite the plaintext, and the file
                # need not grow.
                self._remove(waiting)
                columns = (waiting.route, waiting.body.count, waiting.due_ms)
                number = self._store.run(
                    "INSERT INTO ciphermq_outbox_sealed (route, count, due_ms, sealed)"
                    " VALUES (?, ?, ?, ?)",
                    (*columns, data),
                ).lastrowid
                added.append(SealedRow(int(number or 0), *columns))
            for losing in lost:
                waiting = losing.waiting
                self._put_aside(waiting.route, waiting.body.count, losing.code, losing.detail)
                self._remove(waiting)
        return added

    def _fail(self, failing: FailedBatch) -> None:
        row = failing.row
        self._put_aside(row.route, row.count, failing.code, failing.detail)
        self._store.run("DELETE FROM ciphermq_outbox_sealed WHERE seq = ?", (row.seq,))

    def _put_aside(self, route: int, count: int, code: str, detail: str) -> None:
        """Record what was never sent, without the messages themselves."""
        self._store.run(
            "INSERT INTO ciphermq_outbox_failed (route, count, code, detail, at_ms)"
            " VALUES (?, ?, ?, ?, ?)",
            (route, count, code, detail, now_ms()),
        )

    def _remove(self, waiting: WaitingMessages) -> None:
        for seq in waiting.rows:
            self._store.run("DELETE FROM ciphermq_outbox_waiting WHERE seq = ?", (seq,))


class _Row(BatchItem):
    """Messages that were added together."""

    __slots__ = ("data", "messages", "seq")

    def __init__(self, seq: int, expires_ms: int, data: bytes, due_ms: int) -> None:
        self.seq = seq
        self.data = data
        self.messages = body.decode(data)
        super().__init__(len(data) - body.HEAD_SIZE, expires_ms, len(self.messages), due_ms)


def _waiting_messages(route: int, group: BatchGroup[_Row]) -> WaitingMessages:
    seqs = tuple(row.seq for row in group.items)
    if len(group.items) == 1:
        whole = Body(group.items[0].data)
        return WaitingMessages(route, seqs, whole, group.expires_ms, group.due_ms)
    messages = [
        OutgoingMessage(
            message.payload,
            message.properties.headers,
            message.properties.content_type,
            message.sent_ms,
        )
        for row in group.items
        for message in row.messages
    ]
    return WaitingMessages(route, seqs, Body.of(messages), group.expires_ms, group.due_ms)
