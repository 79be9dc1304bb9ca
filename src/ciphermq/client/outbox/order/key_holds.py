"""Implements ``on_reject="hold"``: a message blocks its key until it is done or cancelled.

Such a message is added together with a hold. A hold is an entry of `ciphermq_outbox_failed` that
has the message's id and route, and a message count of 0. Every release that supports keys treats a
message with a failed entry as pending, and no receipt matches an entry without messages. So even a
relay of 2.0.0b4, which doesn't know holds, keeps the key blocked. However, that relay doesn't
delete the hold when the message is done. `find_ended` finds such holds later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Literal

from ciphermq._common import arguments
from ciphermq.client.database.operations import Operation, Sql, for_any, together
from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.order.key_order import Entry
from ciphermq.client.outbox.resending import destinations
from ciphermq.client.outbox.retained import kept_payloads
from ciphermq.client.sending.sealing import Route
from ciphermq.errors import ReceiptInvalid, UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.receipt import parse as parse_receipt

# ruff: noqa: S608 - only constants and numbers are put into statements

OnReject = Literal["continue", "hold"]

CODE: Final = "holds-key"
IS_HOLD: Final = f"code = '{CODE}'"
IS_FAILURE: Final = f"code <> '{CODE}'"
"""The SQL condition for the entries of the failed table that are real failures, not holds."""

_FAILED: Final = "ciphermq_outbox_failed"
_INSERT: Final = (
    f"INSERT INTO {_FAILED} (count, code, detail, at_ms, id, route) SELECT 0, '{CODE}', '', 0,"
)
_HAD_HOLD: Final = 2
"""The value of `receipts` in a kept row whose message gets its hold back when it is resent."""


def checked(on_reject: object, key: object) -> bool:
    """Validate `on_reject`, and return whether the message gets a hold."""
    if on_reject not in ("continue", "hold"):
        raise arguments.wrong("on_reject", "'continue' or 'hold'", on_reject, quote=True)
    if on_reject == "hold" and key is None:
        raise UsageError("`on_reject='hold'` holds the later messages of a key: give a `key` too")
    return on_reject == "hold"


def _count(table: str, row: str, condition: str = "1 = 1") -> str:
    # Count instead of using EXISTS, for which PostgreSQL may read a whole table into a hash.
    same = f"x.id = {row}.id AND x.route = {row}.route"
    return f"(SELECT count(*) FROM {table} x WHERE {same} AND {condition})"


def has_hold(row: str) -> str:
    """Return the SQL condition that the message in the row with the alias `row` has a hold."""
    return f"{_count(_FAILED, row, IS_HOLD)} > 0"


def add(entry: Entry) -> Operation[None]:
    """Store the hold of a row that was just added."""
    yield Sql(f"{_INSERT} $1::bytea, $2::bigint", *entry)


def deleting(seqs: Sequence[int]) -> Sql | None:
    """Return the statement that deletes these holds, for use with `together`."""
    return for_any(f"DELETE FROM {_FAILED} WHERE seq = ANY ($1::bigint[])", seqs)


def delete_with_failures(condition: str, *values: object) -> Operation[None]:
    """Delete the holds of the failed entries ``f`` that match `condition`, before those entries are
    forgotten.
    """
    yield Sql(
        f"DELETE FROM {_FAILED} WHERE {IS_HOLD} AND (id, route) IN"
        f" (SELECT id, route FROM {_FAILED} f WHERE code <> 'cancelled' AND {condition})",
        *values,
    )


def note_in_kept(bases: Sequence[bytes], routes: Iterable[int] = ()) -> Operation[None]:
    """Record in the kept rows with these ids that they had holds, before the holds are deleted.

    Each subscriber has a kept row with the message's id. With `routes`, only the rows of those
    routes are written.
    """
    note = f"UPDATE {kept_payloads.TABLE} SET receipts = {_HAD_HOLD} WHERE id = ANY ($1::bytea[])"
    listed = ", ".join(f"{route:d}" for route in routes)
    of_routes = f" AND route IN ({listed})" if listed else ""
    yield from together(for_any(note + of_routes, bases))


def restore(kept: Mapping[int, bytes]) -> Operation[None]:
    """Recreate the holds of kept rows that are being resent. `kept` maps each `seq` to its id."""
    insert = (
        f"{_INSERT} id, route FROM {kept_payloads.TABLE} k WHERE seq = ANY ($1::bigint[])"
        f" AND receipts = {_HAD_HOLD} AND NOT {has_hold('k')}"
    )
    yield from together(for_any(insert, [seq for seq, base in kept.items() if ids.is_keyed(base)]))


def find_ended(after: int) -> Operation[tuple[list[int], int]]:
    """Find holds that an earlier release has left behind, in one page of entries after `after`.

    Returns the `seq` of each hold whose message has ended, and the `seq` at which to continue, or 0
    after the last page.
    """
    rows = yield Sql(
        f"SELECT seq, {IS_ALONE} FROM {_FAILED} f WHERE seq > $1::bigint"
        f" ORDER BY seq LIMIT {key_order.PAGE}",
        after,
    )
    ended = yield from _ended([seq for seq, is_alone in rows if is_alone])
    return list(ended), rows[-1][0] if len(rows) == key_order.PAGE else 0


def release_ended(seqs: Sequence[int]) -> Operation[None]:
    """Delete the holds that `find_ended` has found, and unblock their keys.

    A hold stays if its message has been put back for sending in the meantime.
    """
    ended = yield from _ended(seqs)
    if (yield from kept_payloads.has_table()):
        yield from note_in_kept(list(ended.values()))
    yield from together(deleting(list(ended)))
    yield from key_order.given_up(ended.values())


_FAILURES: Final = _count(_FAILED, "f", f"{IS_FAILURE} AND code <> 'cancelled'")
_CANCELLATIONS: Final = _count(_FAILED, "f", "code = 'cancelled' AND x.seq > f.seq")
IS_ALONE: Final = f"{IS_HOLD} AND {_count('ciphermq_outbox_waiting', 'f')} = 0 AND {_FAILURES} = 0"
"""The SQL condition that ``f`` is a hold whose message is neither waiting nor failed."""


def _ended(seqs: Sequence[int]) -> Operation[dict[int, bytes]]:
    """Select the holds whose messages are done or cancelled, and return their ids by `seq`."""
    if not seqs:
        return {}
    holds = yield Sql(
        f"SELECT f.seq, f.id, receivers, routing_key, {_CANCELLATIONS}, (SELECT count(*)"
        " FROM ciphermq_outbox_outcome o WHERE o.id = f.id AND done = 1)"
        f" FROM {_FAILED} f JOIN ciphermq_outbox_route r ON r.id = f.route"
        f" WHERE f.seq = ANY ($1::bigint[]) AND {IS_ALONE}",
        list(seqs),
    )
    outcomes = yield from _outcomes([row[1] for row in holds if row[-1]])
    ended = {}
    for seq, base, receivers, queue, is_cancelled, _ in holds:
        owing = destinations(Route(receivers.split(","), "", queue))
        said = {done for done in (0, 1) for where in owing if (base, *where, done) in outcomes}
        if is_cancelled or said == {1}:
            ended[seq] = base
    return ended


def _outcomes(bases: list[bytes]) -> Operation[set[tuple[bytes, str, str, int]]]:
    """Return the stored outcomes of these ids, each as (id, queue, receiver, 1 if done else 0)."""
    found: set[tuple[bytes, str, str, int]] = set()
    if bases:
        rows = yield Sql(
            "SELECT id, done, (SELECT data FROM ciphermq_outbox_receipt r WHERE r.id = o.receipt)"
            " FROM ciphermq_outbox_outcome o WHERE id = ANY ($1::bytea[]) AND length(bits) > 0",
            bases,
        )
        for base, done, data in rows:
            with suppress(ReceiptInvalid):
                said = parse_receipt(data or b"").record
                found.add((base, said.queue, said.receiver, done))
    return found
