"""The Outbox: stores a message in the same transaction as the data that it is about.

An application that writes "order taken" into its database and then sends a message about it can
crash between the two. So it writes the message into the same database, in the same transaction::

    with outbox.transaction() as db:
        db.execute("INSERT INTO orders ...")
        outbox.add(b"...", to="billing")

A relay (`Client.relay`), in this process or another, does the rest: it seals the message, commits
the sealed bytes, sends them until they are confirmed, and deletes them. After a crash at any point
it continues with the same bytes, which broker and receivers recognise by their id::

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

from ciphermq import limits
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
from ciphermq.clock import now_ms
from ciphermq.errors import StoreError, UsageError
from ciphermq.model import body
from ciphermq.model.body import Body
from ciphermq.model.message import OutgoingMessage, Payload
from ciphermq.quantities import Seconds, to_seconds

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
    """A record of messages that could not be sent in time."""

    receivers: tuple[str, ...]
    exchange: str
    routing_key: str
    count: int
    code: str
    detail: str
    at_ms: int


class Outbox:
    """Stored messages that are not confirmed yet, in a SQLite database.

    Add messages in the thread that made it; the relay has a connection of its own.
    """

    def __init__(
        self,
        where: str | Path | sqlite3.Connection,
        *,
        timeout: Seconds = limits.STORE_TIMEOUT,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """`where`: a file for the Outbox alone, created if needed, or the application's own
        connection, which keeps its settings (above all, how durable a commit is). `timeout`:
        seconds to wait for another process that is writing.

        Raises `StoreError` when it can't be used.
        """
        self._clock = clock
        self._store = SqliteStore(
            where, name="outbox", schema=SCHEMA, failure=StoreError, timeout=to_seconds(timeout)
        )

    def close(self) -> None:
        """Close the file; an application's own connection stays open."""
        self._store.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- adding -----------------------------------------------------------------------------

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Commit the block's writes and its added messages together; none of them when it raises.

        Yields the database. An application that begins transactions on its own connection doesn't
        need this: `add` joins an open one.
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
        """Store one message to be sent, in the open transaction or one of its own.

        The arguments are those of `Client.sender` and `Sender.send`.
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
        """Store many messages, all or none of them, and return how many.

        `source` and `position` are stored in the same transaction: where the messages were read
        from, and how far. After a crash, `position` tells where to continue.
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
        """How far `source` has been added; 0 when nothing was."""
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
        """How many messages were added and are not known to be confirmed."""
        rows = self._store.ask(
            "SELECT (SELECT coalesce(sum(count), 0) FROM ciphermq_outbox_waiting)"
            " + (SELECT coalesce(sum(count), 0) FROM ciphermq_outbox_sealed)"
        )
        return int(rows[0][0])

    def failed(self) -> list[FailedMessages]:
        """Messages that could not be sent and never will be, oldest first."""
        rows = self._store.ask(
            "SELECT receivers, exchange, routing_key, count, code, detail, at_ms"
            " FROM ciphermq_outbox_failed f JOIN ciphermq_outbox_route r ON r.id = f.route"
            " ORDER BY f.seq"
        )
        return [FailedMessages(tuple(row[0].split(",")), *row[1:]) for row in rows]

    @property
    def path(self) -> Path:
        """The database's file, for the relay; raises `UsageError` when it is in memory only."""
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

    def waiting(self, room: dict[int, int], most: int) -> list[WaitingMessages]:
        """The messages to seal next, `most` batches in all: for each route as many as it has `room`
        for (an unknown route: any number). The route with the oldest message comes first."""
        found: list[WaitingMessages] = []
        heads = self._store.ask(
            "SELECT r.id, (SELECT min(seq) FROM ciphermq_outbox_waiting w WHERE w.route = r.id)"
            " AS first FROM ciphermq_outbox_route r WHERE first IS NOT NULL ORDER BY first"
        )
        for route, _ in heads:
            batches = min(room.get(route, most), most - len(found))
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
                facts = (waiting.route, waiting.body.count, waiting.due_ms)
                number = self._store.run(
                    "INSERT INTO ciphermq_outbox_sealed (route, count, due_ms, sealed)"
                    " VALUES (?, ?, ?, ?)",
                    (*facts, data),
                ).lastrowid
                added.append(SealedRow(int(number or 0), *facts))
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
