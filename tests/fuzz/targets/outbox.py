"""An encrypted Outbox whose database is changed, and the receipts that its receiver signs.

Each part is one step on an Outbox with four rows: a byte that chooses it, and its argument. A cell
keeps the type of its column, as it must in PostgreSQL. Whatever a relay seals must be a message
that was added, with its id, route and expiry.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec

from ciphermq._common import chance
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.client.outbox import outcomes
from ciphermq.client.outbox.relay import overdue
from ciphermq.client.outbox.relay.batch_making import seal_rows
from ciphermq.client.outbox.relay.relay_operations import OutboxTables
from ciphermq.client.outbox.relay.sealed_batches import FailedBatch, FailedRows, SealedRow
from ciphermq.client.outbox.relay.stored_rows import WaitingMessages
from ciphermq.client.outbox.resending import Evidence, Receipts
from ciphermq.client.outbox.sqlite.sqlite_outbox import Outbox
from ciphermq.client.outbox.sqlite.sqlite_tables import SqliteRelayDatabase
from ciphermq.client.sending.sealing import Sealer
from ciphermq.crypto.receipts import VerifiedReceipt
from ciphermq.crypto.sealing import rows as row_format
from ciphermq.crypto.sealing.seal import ReceiverKey, seal
from ciphermq.errors import BadRequest, CipherMQError
from ciphermq.protocol import ids, receipt
from ciphermq.protocol.body import Body
from ciphermq.protocol.receipt import Receipt, ranges_of
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.security.sealing import DAY_MS, NOW_MS, open_batch

COVERS = (
    "ciphermq.crypto.sealing.rows",
    "ciphermq.client.outbox.capacity",
    "ciphermq.client.outbox.data_keys",
    "ciphermq.client.outbox.relay.row_reader",
    "ciphermq.client.outbox.outcomes",
    "ciphermq.client.outbox.relay.overdue",
    "ciphermq.client.outbox.retained.failed_payloads",
    "ciphermq.client.outbox.status",
    "ciphermq.client.outbox.relay.relay_operations",
    "ciphermq.client.outbox.relay.batch_making",
    "ciphermq.client.outbox.relay.route_numbering",
    "ciphermq.client.outbox.relay.sealed_batches",
    "ciphermq.client.outbox.relay.stored_rows",
    "ciphermq.client.outbox.relay.takeover",
)
MAX_LENGTH = 1000
MUTATIONS = 60

_BOB = _pki.party("bob")
_POLICY = Receipts(max_attempts=2, max_messages=5)
TABLES = ("waiting", "route", "key", "sealed", "stream", "failed", "outcome", "relay")
_TYPES = {"INTEGER": int, "TEXT": str, "BLOB": bytes}
_EXTREMES = {
    "INTEGER": (-1, 0, 2**63 - 1),
    "TEXT": ("", "x\0,"),
    "BLOB": (None, b"", b"\xff" * 200),
}

_Cell = tuple[int, int, int, Any]
"""A table, a row, a column and its new value."""
_Added = dict[str, tuple[bytes, str, int]]
"""Each message's payload, routing key and expiry, by its id."""


@cache
def _original() -> tuple[sqlite3.Connection, _Added]:
    """Its ids are the same in every process, so that the receipts of a corpus stay valid."""
    database, added = sqlite3.connect(":memory:"), {}
    with _pki.at(), mock.patch.object(chance, "ids", Random(0)):
        for payloads, receipts, queue, ttl in (
            ([b"a", b"b", b"c"], True, "", None),
            ([b"d"], True, "", None),
            ([b"e"], False, "work", None),
            ([b"f", b"g"], False, "work", 60),
        ):
            outbox, made = Outbox(database, identity=_pki.alice(), receipts=receipts), []
            outbox.add_many(payloads, to="bob", queue=queue or None, ttl=ttl, message_ids=made)
            expires_ms = NOW_MS + ttl * 1000 if ttl else 0
            added |= {i: (it, queue, expires_ms) for i, it in zip(made, payloads, strict=True)}
    return database, added


async def _keys(receivers: tuple[str, ...]) -> list[ReceiverKey]:
    assert receivers == ("bob",)
    return [_BOB.receiver_key]


class _Steps:
    """What the database's administrator, the relay, the receiver and the application do."""

    def __init__(self, database: sqlite3.Connection) -> None:
        identity = _pki.alice()
        self._database = database
        self._outbox = Outbox(database, identity=identity, receipts=_POLICY)
        self._relays = SqliteRelayDatabase(identity.path, standby=False)
        self._relays._store, self._relays._lock = self._outbox._db, 0
        self._tables = OutboxTables(self._relays, identity, _POLICY, encrypted=True)
        self._in_flight: list[SealedRow] = []
        self._added = dict(_original()[1])
        context = SimpleNamespace(identity=identity, connection=SimpleNamespace(broker_clock=None))
        self._sealer = Sealer(context, SimpleNamespace(keys=_keys, last_record={}.get))

    def _row(self, table: int, number: int) -> tuple[str, int, list[Any]]:
        """A table's name, the id of one of its rows, and its columns."""
        name = f"ciphermq_outbox_{TABLES[table % len(TABLES)]}"
        found = self._database.execute(f"SELECT rowid FROM {name}").fetchall() or [(0,)]
        columns = self._database.execute(f"PRAGMA table_info({name})").fetchall()
        return name, found[number % len(found)][0], columns

    def _change(self, statement: str, *values: object) -> None:
        with suppress(sqlite3.IntegrityError, OverflowError), self._database:
            self._database.execute(statement, values)

    async def set_cell(self, data: bytes) -> None:
        try:
            table, row, column, value = msgspec.msgpack.decode(data, type=_Cell)
        except (*UNDECODABLE, TypeError):
            return
        name, row, columns = self._row(table, row)
        _, column, kind, *_ = columns[column % len(columns)]
        if value is None or type(value) is _TYPES[kind]:
            self._change(f"UPDATE {name} SET {column} = ? WHERE rowid = ?", value, row)

    async def copy_row(self, data: bytes) -> None:
        name, row, columns = self._row(*data[:2].ljust(2))
        others = ", ".join(each[1] for each in columns if not each[5])
        self._change(
            f"INSERT INTO {name} ({others}) SELECT {others} FROM {name} WHERE rowid = ?", row
        )

    async def delete_row(self, data: bytes) -> None:
        name, row, _ = self._row(*data[:2].ljust(2))
        self._change(f"DELETE FROM {name} WHERE rowid = ?", row)

    async def patch_keys(self, data: bytes) -> None:
        """Flip bits of the data keys' batches, from the offset in the first two bytes on."""
        for key_id, sealed in self._database.execute("SELECT id, sealed FROM ciphermq_outbox_key"):
            changed = bytearray(sealed)
            for at, mask in enumerate(data[2:] if sealed else b"", int.from_bytes(data[:2])):
                changed[at % len(sealed)] ^= mask
            self._change("UPDATE ciphermq_outbox_key SET sealed = ? WHERE id = ?", changed, key_id)

    async def sign_key(self, data: bytes) -> None:
        """Replace the data keys by one that the sender has signed, or another client."""
        identity = _pki.alice()
        maker, own = _BOB if data[:1] == b"b" else identity, identity.current_key
        sealed = seal(
            Body.of_payloads([data[1:]], NOW_MS),
            sender=maker.name,
            signer=maker.signer,
            receivers=[ReceiverKey("alice", own.key_id, own.suite, own.public_key)],
            exchange="",
            routing_key="",
            batch_id=ids.new_batch_id(NOW_MS),
            created_ms=NOW_MS,
            label=row_format._KEY_LABEL,
        )
        self._change("UPDATE ciphermq_outbox_key SET sealed = ?", sealed)

    async def start(self, _: bytes) -> None:
        """A relay starts, and encrypts the rows of a data key again."""
        self._tables = OutboxTables(self._relays, _pki.alice(), _POLICY, encrypted=True)
        self._in_flight = self._tables.begin().sealed
        self._tables.reader.outdated_keys()
        for (key_id,) in self._database.execute("SELECT id FROM ciphermq_outbox_key").fetchall()[
            :1
        ]:
            self._tables.reader.rewrite(key_id, 0)

    async def send(self, _: bytes) -> None:
        tables, sealed, lost = self._tables, [], []
        for waiting in tables.waiting({}, 8, 8):
            if waiting.error is not None:
                lost.append(FailedRows([row.seq for row in waiting.rows], waiting.error))
                continue
            route, stream = tables.routes[waiting.route], tables.stream(waiting.route)[0]
            sealed.append(await seal_rows(self._sealer, waiting, route, stream, "0" * 24))
            self._check(waiting, sealed[-1].data)
        self._in_flight += tables.move(sealed=sealed, lost=lost)

    def _check(self, waiting: WaitingMessages, sealed: bytes) -> None:
        verifier = _pki.alice().verifier
        with no_refusal():
            opened = open_batch(
                sealed, receiver="bob", keyring=_BOB.keyring, verifier=verifier, now_ms=NOW_MS
            )
        header, payloads = opened.header, iter(opened.messages.payloads())
        assert (header.exchange, len(opened.messages.numbering.runs)) == ("", len(waiting.rows))
        for each in opened.messages.numbering.runs:
            for index, payload in zip(range(each.count), payloads, strict=False):
                added, *where = self._added[ids.message_id(each.batch_id, index)]
                assert payload == (b"" if each.skip >> index & 1 else added)
                assert where == [header.routing_key, header.expires_ms]

    async def answer(self, data: bytes) -> None:
        """The broker confirms the batches in flight, or refuses them for good."""
        rows, self._in_flight = self._in_flight, []
        if data:
            self._tables.move(failed=[FailedBatch(row, BadRequest("refused")) for row in rows])
        else:
            self._tables.move(confirmed=rows)

    async def take_receipt(self, data: bytes) -> None:
        """`data` is the body of a receipt; the target `receipts` has its signature."""
        verified = VerifiedReceipt(receipt._decode_body(data), "bob", data)
        self._relays.write(outcomes.settle(verified, self._tables.routes, NOW_MS))

    async def review(self, data: bytes) -> None:
        """The relay looks for overdue messages, a day later."""
        evidence, later_ms = Evidence(NOW_MS + 1 if data else 0, True), NOW_MS + DAY_MS
        for route in self._relays.read(outcomes.routes_where("again_ms > 0")):
            self._relays.write(overdue.review(route, evidence, _POLICY, later_ms))

    async def cancel(self, data: bytes) -> None:
        known = list(self._added)
        self._outbox.cancel(*(known[each % len(known)] for each in data))

    async def add(self, data: bytes) -> None:
        self._added[self._outbox.add(data, to="bob")] = data, "", 0

    async def look(self, _: bytes) -> None:
        self._outbox.failed()
        self._outbox.retry(*self._added)
        self._outbox.status()
        assert isinstance(self._outbox.promised, int)
        for message_id in self._added:
            self._outbox.state(message_id)


_STEPS: tuple[Callable[[_Steps, bytes], Awaitable[None]], ...] = tuple(
    method for name, method in vars(_Steps).items() if not name.startswith("_")
)


async def _play(database: sqlite3.Connection, parts: list[bytes]) -> None:
    steps = _Steps(database)
    for part in parts:
        with suppress(CipherMQError):
            await _STEPS[part[0] % len(_STEPS)](steps, part[1:])


def run(data: bytes) -> None:
    parts = [*filter(None, inputs.split(data))][:12]
    with _pki.at(), closing(sqlite3.connect(":memory:")) as database:
        _original()[0].backup(database)
        asyncio.run(_play(database, [*parts, _step(_Steps.send), _step(_Steps.look)]))


def _step(step: Callable[[_Steps, bytes], Awaitable[None]], data: bytes = b"") -> bytes:
    return bytes([_STEPS.index(step)]) + data


def _cell(table: str, column: int, value: object) -> bytes:
    return _step(_Steps.set_cell, msgspec.msgpack.encode((TABLES.index(table), 0, column, value)))


def _first_id() -> bytes:
    return ids.parse_message_id(next(iter(_original()[1])))[0]


def _receipt() -> bytes:
    ranges = (*ranges_of(_first_id(), 0b1, done=True), *ranges_of(_first_id(), 0b100, done=False))
    said = Receipt(bytes(32), NOW_MS, NOW_MS, "alice", "bob", "bob", ranges)
    return _step(_Steps.take_receipt, receipt.encode_body(said))


def seeds() -> Iterator[bytes]:
    signed = _receipt()
    send, start, confirm = map(_step, (_Steps.send, _Steps.start, _Steps.answer))
    cancel, review = _step(_Steps.cancel, b"\0"), _step(_Steps.review, b"1")
    yield inputs.join(send, confirm, signed, review, send, review, _step(_Steps.add, b"h"))
    yield inputs.join(cancel, send, _step(_Steps.answer, b"no"), signed, _step(_Steps.review))
    yield inputs.join(_step(_Steps.copy_row, b"\0\0"), _step(_Steps.delete_row, b"\2\1"), start)
    yield _step(_Steps.patch_keys, b"\0\x40\1")
    for maker in (b"a", b"b"):
        yield _step(_Steps.sign_key, maker + bytes(32))
    for cell in (
        _cell("waiting", 2, 3),
        _cell("waiting", 6, _first_id()),
        _cell("waiting", 7, None),
        _cell("waiting", 9, b"\3"),
        _cell("route", 1, "bob"),
        _cell("sealed", 5, "1, 2"),
        _cell("stream", 2, 1),
    ):
        yield inputs.join(cell, start, cancel, _step(_Steps.add))
        yield inputs.join(send, cell, start, confirm, signed, review)


def extremes(table: str) -> Iterator[bytes]:
    """Inputs that copy or delete a row of `table`, or put an extreme value into one of its cells:
    before the first batch is sealed, and while it is in flight."""
    number, original = TABLES.index(table), _original()[0]
    changes = [_step(each, bytes([number, 0])) for each in (_Steps.copy_row, _Steps.delete_row)]
    for column, _, kind, *_ in original.execute(f"PRAGMA table_info(ciphermq_outbox_{table})"):
        changes += [_cell(table, column, value) for value in _EXTREMES[kind]]
    send, start, add, confirm = map(_step, (_Steps.send, _Steps.start, _Steps.add, _Steps.answer))
    settle = _step(_Steps.cancel, b"\0"), _receipt()
    review = _step(_Steps.review, b"1")
    for change in changes:
        yield inputs.join(send, *settle, change, start, add, confirm, review, send, review)
        if table in ("waiting", "route", "key"):  # the others are empty or unused until then
            yield inputs.join(change, add, add, *settle, start)
