"""Finds the held rows that travel as followers behind a batch's heads: see `protocol.followers`.

A follower's row stays held. Its first copy gives the row its sequence number and one attempt, so
that a cancellation knows that it may come too late. Further copies change nothing, so they use up
no attempts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ciphermq._common import clock, limits
from ciphermq.client.outbox import row_states
from ciphermq.client.outbox.order import key_order
from ciphermq.client.outbox.relay.stored_rows import COLUMNS, StoredRow, WaitingMessages
from ciphermq.client.outbox.store import RelayDatabase
from ciphermq.database.index_hints import and_among, as_filter
from ciphermq.database.operations import Operation, Sql, for_rows
from ciphermq.protocol import ids
from ciphermq.protocol.numbering import MAX_RUNS

# ruff: noqa: S608 - only constants and numbers are put into statements

FOLLOWER_SIZE: Final = 32 * limits.KIB  # limit
"""Only a message below this size travels as a copy behind its ordering key's first message."""

FOLLOWER_BATCH: Final = 16  # limit
"""The most rows in a batch that gets copies of its ordering keys' next messages. More rows keep a
receiver busy anyway, and each row of such a batch costs the receiver a look-up.
"""

_REQUEST_LIFETIME: Final = 2.0
"""For how many seconds a receipt's request for followers counts. So a receiver that is down gets
only each key's head, and the other messages can still be cancelled for certain.
"""

_WAITING: Final = "ciphermq_outbox_waiting"
_IS_HELD: Final = f"receipts = {row_states.RECEIPTS_HELD}"


class FollowerRows:
    """Adds followers to the active relay's batches. One thread uses it, and each call may block."""

    def __init__(
        self, database: RelayDatabase, decrypt: Callable[[StoredRow], bytes | None]
    ) -> None:
        """`decrypt` returns a row's verified plaintext, or None if the row can't be sent now."""
        self._database = database
        self._decrypt = decrypt
        self._requests: dict[int, tuple[int, float]] = {}
        """How many followers each route's receiver has asked for, and until when that counts."""

    def note_request(self, routes: Iterable[int], wanted: int) -> None:
        """Note that the receiver of these routes wants so many followers behind each head."""
        until = clock.source.monotonic() + _REQUEST_LIFETIME
        self._requests |= dict.fromkeys(routes, (wanted, until))

    def add_to(self, batch: WaitingMessages) -> None:
        """Give the batch's heads their `followers`, as far as the batch has space."""
        wanted, until = self._requests.get(batch.route, (0, 0.0))
        if not wanted or clock.source.monotonic() >= until:
            return
        if batch.error is not None or batch.due_ms or len(batch.rows) > FOLLOWER_BATCH:
            return
        if not (heads := [row for row in batch.rows if row.receipts and ids.is_keyed(row.id)]):
            return
        space = limits.SEND_BATCH - sum(len(row.data) for row in batch.rows)
        messages = sum(row.count for row in batch.rows)
        runs = min(MAX_RUNS - len(batch.rows), limits.MAX_BATCH_MESSAGES - messages)
        # Read only as many rows as would fit if they were as large as their heads.
        most = min(wanted, runs // len(heads), space // sum(len(row.data) for row in heads))
        if most <= 0:
            return
        behind = self._database.read(_held_behind([row.id for row in heads], batch.route, most))
        # Receivers refuse a batch that has an id twice, as a duplicated row would cause.
        taken = {row.id for row in batch.rows}
        for head in heads:
            for row in behind.get(head.id, ()):
                # A batch's rows are either all numbered now, or all have their numbers already.
                if row is None or row.kind != head.kind or row.id in taken:
                    break
                if row.count != 1 or row.skip or len(row.data) > space:
                    break
                if (plaintext := self._decrypt(row)) is None:
                    break
                row.data = plaintext
                space -= len(plaintext)
                taken.add(row.id)
                head.followers.append(row)


def _held_behind(
    heads: list[bytes], route: int, most: int
) -> Operation[dict[bytes, list[StoredRow | None]]]:
    """Read the next rows of each head's ordering key. A row that can't be a follower is None."""
    behind = yield from key_order.next_rows(heads, route, most)
    if not behind:
        return {}
    may_follow = (
        f"route = {route:d} AND {_IS_HELD} AND due_ms = 0 AND length(body) < {FOLLOWER_SIZE}"
    )
    found = yield Sql(
        f"SELECT {COLUMNS}, body FROM {_WAITING}"
        f" WHERE seq = ANY ($1::bigint[]) AND {as_filter(may_follow)}",
        [seq for seqs in behind.values() for seq in seqs],
    )
    rows = {row.seq: row for row in map(StoredRow, found)}
    return {head: [rows.get(seq) for seq in seqs] for head, seqs in behind.items()}


def are_still_held(batches: Iterable[WaitingMessages]) -> Operation[bool]:
    """Return whether no follower of these batches has been cancelled since its row was read.

    Such a cancellation has answered that the message was never sent.
    """
    seqs = [each.seq for batch in batches for row in batch.rows for each in row.followers]
    if not seqs:
        return True
    those = f"seq = ANY ($1::bigint[]) AND {as_filter(_IS_HELD)}"
    rows = yield Sql(f"SELECT count(*) FROM {_WAITING} WHERE {those}", seqs)
    return bool(rows[0][0] == len(seqs))


def noting_first_copies(numbered: Sequence[tuple[StoredRow, int]]) -> Sql | None:
    """Return the statement for `together` that marks followers as sent. Each row comes with its
    sequence number.
    """
    return for_rows(
        f"UPDATE {_WAITING} SET attempts = 1, first_number = its_first"
        " FROM unnest($1::bigint[], $2::bigint[]) AS t (its_seq, its_first) WHERE seq = its_seq"
        + and_among("seq", "$1::bigint[]"),
        [(row.seq, first) for row, first in numbered if not row.attempts],
    )
