"""The Outbox's tables, and the relay's operations on them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.sending.batching import (
    BatchGroup,
    BatchItem,
)
from ciphermq.client.sending.sealing import Route
from ciphermq.client.sqlite import SqliteStore
from ciphermq.errors import StoreError, UsageError
from ciphermq.protocol import body
from ciphermq.protocol.body import Body
from ciphermq.protocol.message import OutgoingMessage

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
