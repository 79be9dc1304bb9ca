"""Implements ``on_reject="hold"``, the default: a rejected message blocks its ordering key.

Later messages with that key wait until the rejected one is done or cancelled.

Such a message is added together with a *blocker*: an entry of `ciphermq_outbox_failed` that has the
message's id and route, and a message count of 0. Every release that supports ordering keys treats a
message with an entry in that table as pending, and no receipt names an entry that has no messages.
So even a relay of 2.0.0b4, which doesn't know blockers, keeps the key blocked. However, that relay
doesn't delete the blocker when the message is done. `find_ended` finds such blockers later.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple, Self

from ciphermq._common import arguments
from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.order.key_order import Entry
from ciphermq.client.outbox.resending import destinations
from ciphermq.client.outbox.retained import kept_payloads
from ciphermq.client.sending.sealing import Route
from ciphermq.database.index_hints import first_rows, in_range
from ciphermq.database.operations import Operation, Sql, for_any, together
from ciphermq.errors import ReceiptInvalid
from ciphermq.protocol import ids
from ciphermq.protocol.receipt import parse as parse_receipt

# ruff: noqa: S608 - only constants and numbers are put into statements

OnReject = Literal["continue", "hold"]

CODE: Final = "holds-key"
IS_BLOCKER: Final = f"code = '{CODE}'"
IS_FAILURE: Final = f"code <> '{CODE}'"
"""The SQL condition for the real failures in `ciphermq_outbox_failed`. That table also has
blockers.
"""

_FAILED: Final = "ciphermq_outbox_failed"
_INSERT: Final = (
    f"INSERT INTO {_FAILED} (count, code, detail, at_ms, id, route) SELECT 0, '{CODE}', '', 0,"
)
_HAD_BLOCKER: Final = 2
"""A payload that is kept for resending has this value in its column `receipts` if its message was
added with ``on_reject="hold"``. The message then gets a new blocker when it is resent.
"""


def checked(on_reject: object, key: object) -> bool:
    """Validate `on_reject`, and return whether a rejection must block the message's `key`."""
    if on_reject not in ("continue", "hold"):
        raise arguments.wrong("on_reject", "'continue' or 'hold'", on_reject, quote=True)
    return on_reject == "hold" and key is not None


def _count(table: str, row: str, condition: str = "1 = 1") -> str:
    # Count instead of using EXISTS, for which PostgreSQL may read a whole table into a hash.
    same = f"x.id = {row}.id AND x.route = {row}.route"
    return f"(SELECT count(*) FROM {table} x WHERE {same} AND {condition})"


def has_blocker(row: str) -> str:
    """Return the SQL condition that a message blocks its ordering key if it is rejected.

    `row` is the SQL alias of the message's row.
    """
    return f"{_count(_FAILED, row, IS_BLOCKER)} > 0"


def add(entry: Entry) -> Operation[None]:
    """Store the blocker of a new message, which stays until the message is done."""
    yield Sql(f"{_INSERT} $1::bytea, $2::bigint", *entry)


def delete(entry: Entry) -> Operation[None]:
    """Delete a message's blocker, if it has one."""
    if ids.is_keyed(entry[0]):
        those = f"id = $1::bytea AND route = $2::bigint AND {IS_BLOCKER}"
        yield Sql(f"DELETE FROM {_FAILED} WHERE {those}", *entry)


def deleting(seqs: Sequence[int]) -> Sql | None:
    """Return the statement that deletes the blockers with these `seq` values.

    The caller runs the statement with `together`. The result is None if `seqs` is empty.
    """
    return for_any(f"DELETE FROM {_FAILED} WHERE seq = ANY ($1::bigint[])", seqs)


def delete_with_failures(condition: str, *values: object) -> Operation[None]:
    """Delete the blockers of the failed messages that match `condition`.

    `condition` refers to the failed table as ``f``. Call this before those entries are deleted.
    """
    yield Sql(
        f"DELETE FROM {_FAILED} WHERE {IS_BLOCKER} AND (id, route) IN"
        f" (SELECT id, route FROM {_FAILED} f WHERE code <> 'cancelled' AND {condition})",
        *values,
    )


def note_in_kept(bases: Sequence[bytes], routes: Iterable[int] = ()) -> Operation[None]:
    """Note in the kept payloads with the ids `bases` that they had ``on_reject="hold"``.

    Call this before their blockers are deleted, so that `restore` can recreate them. Each
    subscriber of a topic has its own kept payload with the message's id. With `routes`, only the
    payloads on those routes are updated.
    """
    note = (
        f"UPDATE {kept_payloads.TABLE} SET receipts = {_HAD_BLOCKER} WHERE id = ANY ($1::bytea[])"
    )
    listed = ", ".join(f"{route:d}" for route in routes)
    of_routes = f" AND route IN ({listed})" if listed else ""
    yield from together(for_any(note + of_routes, bases))


def restore(kept: Mapping[int, bytes]) -> Operation[None]:
    """Recreate the blockers of resent messages that had ``on_reject="hold"``.

    `kept` maps the `seq` of each kept payload to its row's id.
    """
    insert = (
        f"{_INSERT} id, route FROM {kept_payloads.TABLE} k WHERE seq = ANY ($1::bigint[])"
        f" AND receipts = {_HAD_BLOCKER} AND NOT {has_blocker('k')}"
    )
    yield from together(for_any(insert, [seq for seq, base in kept.items() if ids.is_keyed(base)]))


def find_ended(after: int) -> Operation[tuple[list[int], int]]:
    """Find the blockers that remain although their messages have ended.

    A relay of an earlier release doesn't delete a message's blocker when the message is done.
    Blockers are in the table of failed messages. One call reads one page of that table, beginning
    with the first row whose `seq` is above `after`.

    Returns the `seq` of each such blocker, and the `seq` at which to continue, or 0 after the last
    page.
    """
    is_alone = yield from _read_page(after)
    ended = yield from _ended([seq for seq in is_alone if is_alone[seq]])
    return list(ended), max(is_alone) if len(is_alone) == key_order.PAGE else 0


def _read_page(after: int) -> Operation[dict[int, bool]]:
    """Return for the `seq` of each of the next failed entries whether `IS_ALONE` is true of it."""
    is_later = in_range("seq", above="$1::bigint")
    later = f"SELECT seq, id, route, code FROM {_FAILED} WHERE {is_later}"
    page = first_rows(later, "seq", key_order.PAGE)
    rows = yield Sql(f"SELECT seq, {IS_ALONE} FROM ({page}) f ORDER BY seq", after)
    return {seq: bool(is_alone) for seq, is_alone in rows}


def release_ended(seqs: Sequence[int]) -> Operation[None]:
    """Unblock ordering keys by deleting the leftover blockers that `find_ended` has found.

    A blocker stays if its message has been put back for sending in the meantime.
    """
    ended = yield from _ended(seqs)
    yield from note_in_kept(list(ended.values()))
    yield from together(deleting(list(ended)))
    yield from key_order.given_up(ended.values())


_FAILURES: Final = _count(_FAILED, "f", f"{IS_FAILURE} AND code <> 'cancelled'")
_CANCELLATIONS: Final = _count(_FAILED, "f", "code = 'cancelled' AND x.seq > f.seq")
IS_ALONE: Final = (
    f"{IS_BLOCKER} AND {_count('ciphermq_outbox_waiting', 'f')} = 0 AND {_FAILURES} = 0"
)
"""The SQL condition that the entry ``f`` is a blocker, and that its message is neither waiting to
be sent nor failed.
"""


class LoneBlocker(NamedTuple):
    """A blocker whose message is neither waiting to be sent nor failed."""

    seq: int
    base: bytes
    route: Route
    is_cancelled: bool
    has_done_receipt: bool
    """Whether any receiver, on any route, has reported a message with this id as done."""

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        seq, base, receivers, queue, cancellations, done_outcomes = row
        route = Route(receivers.split(","), "", queue)
        return cls(seq, base, route, bool(cancellations), bool(done_outcomes))


class ReportedOutcome(NamedTuple):
    """The outcome that one stored receipt reports for the row with the id `base`."""

    base: bytes
    queue: str
    receiver: str
    is_done: bool


def has_ended(blocker: LoneBlocker, outcomes: Container[ReportedOutcome]) -> bool:
    """Return whether a blocker's message is cancelled, or is done and has no rejection left."""
    reported = {
        is_done
        for queue, receiver in destinations(blocker.route)
        for is_done in (False, True)
        if ReportedOutcome(blocker.base, queue, receiver, is_done) in outcomes
    }
    return blocker.is_cancelled or reported == {True}


def _ended(seqs: Sequence[int]) -> Operation[dict[int, bytes]]:
    """Return those blockers among `seqs` whose messages are done or cancelled.

    The result maps each blocker's `seq` to its message's id.
    """
    if not seqs:
        return {}
    # With a plain `f.route`, PostgreSQL may begin the join with the routes, and then read the whole
    # index by id and route for each of them.
    rows = yield Sql(
        f"SELECT f.seq, f.id, receivers, routing_key, {_CANCELLATIONS}, (SELECT count(*)"
        " FROM ciphermq_outbox_outcome o WHERE o.id = f.id AND done = 1)"
        f" FROM {_FAILED} f JOIN ciphermq_outbox_route r ON r.id = f.route + 0"
        f" WHERE f.seq = ANY ($1::bigint[]) AND {IS_ALONE}",
        list(seqs),
    )
    blockers = [LoneBlocker.from_row(row) for row in rows]
    outcomes = yield from _outcomes([each.base for each in blockers if each.has_done_receipt])
    return {blocker.seq: blocker.base for blocker in blockers if has_ended(blocker, outcomes)}


def _outcomes(bases: list[bytes]) -> Operation[set[ReportedOutcome]]:
    """Return what the stored receipts say about the rows with the ids `bases`."""
    found: set[ReportedOutcome] = set()
    if bases:
        rows = yield Sql(
            "SELECT id, done, (SELECT data FROM ciphermq_outbox_receipt r WHERE r.id = o.receipt)"
            " FROM ciphermq_outbox_outcome o WHERE id = ANY ($1::bytea[]) AND length(bits) > 0",
            bases,
        )
        for base, done, data in rows:
            with suppress(ReceiptInvalid):
                said = parse_receipt(data or b"").record
                found.add(ReportedOutcome(base, said.queue, said.receiver, done == 1))
    return found
