"""Keeps messages after the broker's confirm, in an Outbox that has no explicit `receipts`.

Such a message is *watched*: its batch asks for a receipt, but nobody waits for that receipt. The
message is sent again only if the broker that has confirmed it loses its data.

Until the confirm, a watched row is an ordinary row without receipts. So `drained`, the limit on
messages, and relays that don't know this table all treat it as one. At the confirm, its payload
moves to `kept_payloads`. `add` makes the row's entry in `ciphermq_outbox_watched`::

    count      the row's number of messages
    confirmed  the bitmap of the messages that a broker has confirmed
    done       a bitmap of `count` bits for each of the route's queues, one after the other
    rejected   the same for the messages that were rejected, and are not done since
    store      the store id of that broker, or empty text while the row waits to be confirmed
    since_ms   when the row was confirmed, or when it is due if that is later
    size       the bytes of its payload

An entry ends when all its confirmed messages are done in all queues, or with its time to live. A
cancelled message counts as done. Some receipts never come, for example after a message's last
attempt, so entries also end at the limits below. Those limits spare an entry with a rejected
message, because a dead letter can be lost: see `watched_rejections`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox.outcomes.receipt_rules import ReceiptReport
from ciphermq.client.outbox.outcomes.remainders import decode_bits, encode_bits
from ciphermq.client.outbox.resending import destinations
from ciphermq.client.outbox.retained import kept_payloads
from ciphermq.client.sending.sealing import Route
from ciphermq.database.index_hints import in_range
from ciphermq.database.operations import (
    KEEP_GIVEN_SEQ,
    FindTable,
    Operation,
    Sql,
    for_rows,
    together,
)
from ciphermq.protocol import bitmap, ids
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.receipt import Receipt

# ruff: noqa: S608 - only constants are put into statements

WATCHED_FOR: Final = 7 * limits.DAY  # limit
"""How long an Outbox without explicit `receipts` keeps a confirmed message that has no receipt.
The time counts from the end of the message's delay. A rejected message is kept without a limit.
"""

WATCHED_ROWS: Final = 1_000_000  # limit
"""How many rows of such messages an Outbox keeps for one destination. `add` makes one row, and
`add_many` one for each batch. Above this limit the relay forgets the oldest rows, so that `add` is
never refused.
"""

WATCHED_BYTES: Final = 1024 * limits.MIB  # limit
"""How many bytes of such messages an Outbox keeps for one destination, by the same rule."""

TABLE: Final = "ciphermq_outbox_watched"

PAGE: Final = 2000
"""How many entries one transaction changes at most, since SQLite's other writers wait for it."""

_WAITING: Final = "ciphermq_outbox_waiting"
_COLUMNS: Final = "e.id, e.route, e.count, e.confirmed, e.done, e.rejected, e.size, e.since_ms"
_AMONG: Final = "id = ANY ($1::bytea[])"
_THESE: Final = "(id, route) IN (SELECT * FROM unnest($1::bytea[], $2::bigint[]) AS t (i, r))"
_ITS_ENTRY: Final = "id = its_id AND route = its_route"
_IS_REJECTED: Final = "length(rejected) > 0"
_IS_LIMITED: Final = f"store <> '' AND NOT {_IS_REJECTED}"

_log = get_logger("client")


class WatchedEntry(NamedTuple):
    """A row of the table."""

    base: bytes
    route: int
    messages: int
    confirmed: Bitmap
    done: Bitmap
    rejected: Bitmap
    size: int
    since_ms: int

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        """Decode the values of `_COLUMNS`."""
        base, route, count, *bitmaps, size, since_ms = row
        confirmed, done, rejected = map(decode_bits, bitmaps)
        return cls(base, route, count, confirmed, done, rejected, size, since_ms)

    @property
    def key(self) -> tuple[bytes, int]:
        """The row's id and its route, which identify the entry."""
        return self.base, self.route

    def owed(self, routes: Mapping[int, Route]) -> Bitmap:
        """Return the confirmed messages that one of the route's queues has not reported as done."""
        route = routes.get(self.route)
        owed = 0
        for place in range(1 if route is None else len(_queues(route))):
            owed |= self.confirmed & ~(self.done >> place * self.messages)
        return owed

    def unanswered(self, routes: Mapping[int, Route]) -> Bitmap:
        """Return the confirmed messages that lack the receipt of one of the route's queues."""
        return self._replace(done=self.done | self.rejected).owed(routes)

    def rejections(self, route: Route) -> dict[str, Bitmap]:
        """Return the rejected messages of each of the route's queues."""
        everything = bitmap.full(self.messages)
        return {
            queue: self.rejected >> place * self.messages & everything
            for place, queue in enumerate(_queues(route))
        }

    def in_all_queues(self, bits: Bitmap, route: Route) -> Bitmap:
        """Return the value of `done` or `rejected` that names these messages in every queue."""
        bits &= bitmap.full(self.messages)
        return sum(bits << place * self.messages for place in range(len(_queues(route))))


def _queues(route: Route) -> list[str]:
    return list(dict.fromkeys(queue for queue, _ in destinations(route)))


def _read(condition: str, *values: object) -> Operation[list[WatchedEntry]]:
    rows = yield Sql(f"SELECT {_COLUMNS} FROM {TABLE} e WHERE {condition}", *values)
    return list(map(WatchedEntry.from_row, rows))


def with_ids(bases: Iterable[bytes]) -> Operation[list[WatchedEntry]]:
    """Return the entries of the rows with these ids."""
    return _read(_AMONG, list(bases))


def on_routes(numbers: Iterable[int]) -> Operation[list[WatchedEntry]]:
    """Return the entries of these routes."""
    return _read("route = ANY ($1::bigint[])", list(numbers))


def with_rejections(now_ms: int) -> Operation[list[WatchedEntry]]:
    """Return the unexpired entries that have rejected messages, oldest first."""
    is_live = "expires_ms NOT BETWEEN 1 AND $1::bigint"
    return _read(f"{_IS_REJECTED} AND {is_live} ORDER BY since_ms, id", now_ms)


def read_routes() -> Operation[dict[int, Route]]:
    """Return the routes that can have entries, for a program that is not the relay."""
    rows = yield Sql(
        "SELECT id, receivers, routing_key FROM ciphermq_outbox_route WHERE exchange = ''"
    )
    return {number: Route(names.split(","), "", queue) for number, names, queue in rows}


def is_usable(*, to_write: bool = True) -> Operation[bool]:
    """Return whether the table exists, and this role may use it.

    An application that has its own migrations in PostgreSQL may not have added the table yet.
    """
    rights = ("SELECT", "INSERT", "UPDATE", "DELETE") if to_write else ("SELECT",)
    checks = (f"has_table_privilege(to_regclass('{TABLE}'), '{right}')" for right in rights)
    return bool((yield FindTable(TABLE, f"SELECT 1 WHERE {' AND '.join(checks)}")))


def has_entries() -> Operation[bool]:
    """Return whether any row is watched."""
    return bool((yield Sql(f"SELECT 1 FROM {TABLE} LIMIT 1")))


# --- the life of an entry -----------------------------------------------------------------------


def enter(base: bytes, route: int, count: int, size: int, expires_ms: int) -> Operation[None]:
    """Watch a row that is being added."""
    yield Sql(
        f"INSERT INTO {TABLE} (id, route, count, size, expires_ms)"
        " VALUES ($1::bytea, $2::bigint, $3::int, $4::int, $5::bigint)",
        *(base, route, count, size, expires_ms),
    )


def among(route: int, bases: list[bytes]) -> Operation[set[bytes]]:
    """Return those of a route's row ids that are watched."""
    rows = yield Sql(f"SELECT id FROM {TABLE} WHERE {_AMONG} AND route = $2::bigint", bases, route)
    return {base for (base,) in rows}


class _ConfirmedRow(NamedTuple):
    """A watched row of the waiting table, whose batch the broker has confirmed."""

    seq: int
    due_ms: int
    entry: WatchedEntry
    """The row's entry, in which the row's messages are marked as confirmed."""

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        seq, due_ms, unsettled, *rest = row
        entry = WatchedEntry.from_row(tuple(rest))
        return cls(seq, due_ms, entry._replace(confirmed=entry.confirmed | decode_bits(unsettled)))


def confirm(stores: Mapping[int, str], routes: Mapping[int, Route], now_ms: int) -> Operation[None]:
    """Keep the payloads of the watched rows among confirmed ones, before those are deleted.

    `stores` has the store id of the broker that has confirmed each waiting row, by the row's `seq`.
    """
    found = yield Sql(
        f"SELECT w.seq, w.due_ms, w.unsettled, {_COLUMNS} FROM {_WAITING} w"
        f" JOIN {TABLE} e ON e.id = w.id AND e.route = w.route WHERE w.seq = ANY ($1::bigint[])",
        list(stores),
    )
    # An operator's `retry` of a part of a row makes a copy of the row, which has the same entry.
    rows: dict[tuple[bytes, int], _ConfirmedRow] = {}
    for row in map(_ConfirmedRow.from_row, found):
        confirmed = row.entry.confirmed | rows.get(row.entry.key, row).entry.confirmed
        rows[row.entry.key] = row._replace(entry=row.entry._replace(confirmed=confirmed))
    owed = [row for row in rows.values() if row.entry.owed(routes)]
    yield from kept_payloads.keep([row.seq for row in owed], [], [], now_ms)
    update = (
        f"UPDATE {TABLE} SET confirmed = its_bits, store = its_store, since_ms = its_ms"
        " FROM unnest($1::bytea[], $2::bigint[], $3::bytea[], $4::text[], $5::bigint[])"
        f" AS t (its_id, its_route, its_bits, its_store, its_ms) WHERE {_ITS_ENTRY}"
    )
    values = [
        (*entry.key, encode_bits(entry.confirmed), stores[seq], max(now_ms, due_ms))
        for seq, due_ms, entry in owed
    ]
    yield from together(for_rows(update, values))
    yield from forget(row.entry for row in rows.values() if not row.entry.owed(routes))


def settle(
    said: Receipt, own_routes: Collection[int], routes: Mapping[int, Route]
) -> Operation[None]:
    """Record the messages that a verified receipt reports as done, and log new rejections.

    `own_routes` are the routes that lead to the receipt's queue and receiver.
    """
    report = ReceiptReport.of(said)
    changed = []
    for entry in (yield from with_ids(report.done)):
        if entry.route in own_routes and (route := routes.get(entry.route)) is not None:
            # A receipt may name more messages than the row has. Those must not count for the
            # route's next queue.
            done = report.done[entry.base] & bitmap.full(entry.messages)
            rejected = report.rejected[entry.base] & bitmap.full(entry.messages)
            shift = _queues(route).index(said.queue) * entry.messages
            if news := rejected & ~((entry.done | entry.rejected) >> shift):
                _log.warning(
                    "a receiver has rejected messages, which are now dead letters at the broker",
                    receiver=said.receiver,
                    queue=said.queue,
                    message_ids=[ids.message_id(entry.base, it) for it in bitmap.indices(news)],
                )
            done, rejected = entry.done | done << shift, entry.rejected | rejected << shift
            changed.append(entry._replace(done=done, rejected=rejected))
    yield from store_outcomes(changed, routes)


def store_outcomes(entries: Iterable[WatchedEntry], routes: Mapping[int, Route]) -> Operation[None]:
    """Store the entries' `done` and `rejected`, and forget the entries that owe nothing more."""
    remaining, ended = [], []
    for entry in entries:
        if entry.confirmed and not entry.owed(routes):
            ended.append(entry)
        else:
            rejected = entry.rejected & ~entry.done
            remaining.append((*entry.key, encode_bits(entry.done), encode_bits(rejected)))
    update = (
        f"UPDATE {TABLE} SET done = its_done, rejected = its_rejected"
        " FROM unnest($1::bytea[], $2::bigint[], $3::bytea[], $4::bytea[])"
        f" AS t (its_id, its_route, its_done, its_rejected) WHERE {_ITS_ENTRY}"
    )
    yield from together(for_rows(update, remaining))
    yield from forget(ended)


def forget(entries: Iterable[WatchedEntry]) -> Operation[None]:
    """Delete entries, and their payloads."""
    keys = [entry.key for entry in entries]
    tables = TABLE, kept_payloads.TABLE
    yield from together(*(for_rows(f"DELETE FROM {each} WHERE {_THESE}", keys) for each in tables))


# --- after the broker has lost its data ---------------------------------------------------------


def lost(store: str) -> Operation[list[WatchedEntry]]:
    """Return the next entries that a broker with another store id than `store` has confirmed."""
    return _read(f"store NOT IN ('', $1::text) LIMIT {PAGE}", store)


def send_again(
    entries: Sequence[WatchedEntry], routes: Mapping[int, Route], now_ms: int
) -> Operation[None]:
    """Put the messages that these lost entries still owe back at their places among the rows."""
    yield from put_back([(it, it.owed(routes)) for it in entries], now_ms, keep_places=True)
    unconfirm = f"UPDATE {TABLE} SET store = '' WHERE {_THESE}"
    yield from together(for_rows(unconfirm, [entry.key for entry in entries]))


def put_back(
    messages: Sequence[tuple[WatchedEntry, Bitmap]], now_ms: int, *, keep_places: bool
) -> Operation[None]:
    """Put some messages of each entry back into the waiting table, unless they have expired."""
    columns = "route, count, expires_ms, due_ms, first_number, id, data_key, body"
    # With `attempts` 1, the relay keeps the row's sequence numbers, and marks the batch as resent.
    values = f"1, 0, count - its_messages, its_bits, {columns}"
    rows = (
        " FROM unnest($1::bytea[], $2::bigint[], $3::bigint[], $4::bytea[])"
        f" AS t (its_id, its_route, its_messages, its_bits) JOIN {kept_payloads.TABLE}"
        f" ON {_ITS_ENTRY} WHERE (expires_ms = 0 OR expires_ms > {now_ms:d})"
        f" AND NOT EXISTS (SELECT 1 FROM {_WAITING} w WHERE w.id = its_id AND w.route = its_route"
        "  AND w.unsettled = its_bits)"
    )
    named = f"attempts, receipts, settled, unsettled, {columns}"
    owed = [(*entry.key, bits.bit_count(), encode_bits(bits)) for entry, bits in messages]
    # A row gets its former `seq` back, so that it is sent before the messages that were added
    # later. After a move to another database, that number may be taken, and the row gets a new one.
    in_place = f"(seq, {named}){KEEP_GIVEN_SEQ} SELECT added, {values}{rows} ON CONFLICT DO NOTHING"
    at_end = f"({named}) SELECT {values}{rows} ORDER BY added"
    for insert in (in_place, at_end) if keep_places else (at_end,):
        yield from together(for_rows(f"INSERT INTO {_WAITING} {insert}", owed))
    yield from kept_payloads.restore_keys(now_ms)
    # Otherwise an old entry could reach its limit before the broker has confirmed it again.
    renew = f"UPDATE {TABLE} SET since_ms = {now_ms:d} WHERE since_ms < {now_ms:d} AND {_THESE}"
    yield from together(for_rows(renew, [entry.key for entry, _ in messages]))


# --- entries whose receipts don't come ----------------------------------------------------------


def prolong_payloads(before_ms: int, now_ms: int) -> Operation[None]:
    """Keep the watched payloads from being pruned with the kept payloads before `before_ms`."""
    yield Sql(
        f"UPDATE {kept_payloads.TABLE} AS k SET at_ms = $2::bigint"
        f" WHERE {in_range('at_ms', below='$1::bigint')}"
        f" AND EXISTS (SELECT 1 FROM {TABLE} e WHERE e.id = k.id AND e.route = k.route)",
        *(before_ms, now_ms),
    )


def kept_until_ms() -> Operation[int]:
    """Return when the last kept payload ends, or 0 if a payload is kept for another reason."""
    ((payloads, entries, latest_ms),) = yield Sql(
        f"SELECT count(*), count(e.id), max(e.since_ms) FROM {kept_payloads.TABLE} k"
        f" LEFT JOIN {TABLE} e ON e.id = k.id AND e.route = k.route AND NOT {_IS_REJECTED}"
    )
    return int(latest_ms + WATCHED_FOR * 1000) if payloads == entries > 0 else 0


def count_unanswered() -> Operation[int]:
    """Return how many confirmed messages are kept because they lack a receipt."""
    if not (yield from is_usable(to_write=False)):
        return 0
    routes = yield from read_routes()
    entries = yield from _read("store <> ''")
    return sum(entry.unanswered(routes).bit_count() for entry in entries)


def obsolete(now_ms: int) -> Operation[list[WatchedEntry]]:
    """Return the next entries that have expired, or whose rows have ended without their confirm
    being noted here: they were cancelled, or an older relay has sent them.
    """
    is_gone = " AND ".join(
        f"NOT EXISTS (SELECT 1 FROM {table} w WHERE w.id = e.id AND w.route = e.route)"
        for table in (_WAITING, "ciphermq_outbox_retained")
    )
    return _read(
        f"CASE WHEN store = '' THEN {is_gone} ELSE expires_ms BETWEEN 1 AND $1::bigint END"
        f" LIMIT {PAGE}",
        now_ms,
    )


class WatchedTotals(NamedTuple):
    """The totals of a route's confirmed entries that have no rejected message."""

    route: int
    rows: int
    size: int
    oldest_ms: int

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        """Decode a row of `read_totals`."""
        return cls(*row)

    def is_over_limit(self, now_ms: int) -> bool:
        """Return whether the route's oldest entry must be forgotten."""
        is_old = self.oldest_ms < now_ms - WATCHED_FOR * 1000
        return is_old or self.rows > WATCHED_ROWS or self.size > WATCHED_BYTES


def read_totals() -> Operation[list[WatchedTotals]]:
    """Return the totals of each route that has confirmed entries."""
    rows = yield Sql(
        "SELECT route, count(*), sum(size)::bigint, min(since_ms)"
        f" FROM {TABLE} WHERE {_IS_LIMITED} GROUP BY route"
    )
    return list(map(WatchedTotals.from_row, rows))


def over_limit(totals: WatchedTotals, now_ms: int) -> Operation[list[WatchedEntry]]:
    """Return the next of a route's oldest entries that exceed a limit."""
    found = []
    oldest = f"route = $1::bigint AND {_IS_LIMITED} ORDER BY since_ms, id LIMIT {PAGE}"
    for entry in (yield from _read(oldest, totals.route)):
        if not totals._replace(oldest_ms=entry.since_ms).is_over_limit(now_ms):
            break
        found.append(entry)
        totals = totals._replace(rows=totals.rows - 1, size=totals.size - entry.size)
    return found
