"""Prints what has become of an Outbox's messages, for ``ciphermq send --json-lines``.

A relay appends a row to one table for each receipt, and to another for each failure. The feed
follows both tables, and stores its place after it has printed. So the next run prints what a killed
one has missed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from ciphermq.cli.messages.json_output import JsonOutput, Line
from ciphermq.client.outbox import marks
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.order import key_blockers
from ciphermq.client.outbox.outcomes.message_states import MessageState, states
from ciphermq.client.outbox.outcomes.remainders import decode_bits
from ciphermq.database.operations import Operation, Sql

if TYPE_CHECKING:
    from ciphermq.client.outbox.sqlite.sqlite_outbox import Outbox


_PAGE: Final = 500
_MARK: Final = "ciphermq: printed {}"


class _FeedPlace(NamedTuple):
    """The last rows that were printed."""

    outcome: int
    outcome_ms: int
    """That row's time. SQLite reuses the row's number once the table has been pruned to nothing."""
    failure: int


class OutcomeFeed:
    """Prints a line for each message that is done, rejected or failed."""

    def __init__(self, outbox: Outbox, output: JsonOutput) -> None:
        self._output = output
        self._store = store_of(outbox)
        names = map(_MARK.format, _FeedPlace._fields)
        self._place = _FeedPlace(*(self._store.read(marks.read(name)) or 0 for name in names))

    async def print_news(self) -> bool:
        """Print the next of the new outcomes. Return whether there were any."""
        place, changed = self._store.read(_read_news(self._place))
        if changed:
            for rows in _in_parts(changed):
                found = (self._store.read(states(base, bits)) for base, bits in rows)
                await self._output.print_outcomes(outcome_lines(chain.from_iterable(found)))
            self._store.write(_store_place(place))
        self._place = place
        return bool(changed)


def _in_parts(changed: dict[bytes, int]) -> Iterator[list[tuple[bytes, int]]]:
    """Yield rows with about a page of messages together, because each print starts a thread."""
    rows: list[tuple[bytes, int]] = []
    messages = 0
    for base, bits in changed.items():
        rows.append((base, bits))
        messages += bits.bit_count()
        if messages >= _PAGE:
            yield rows
            rows, messages = [], 0
    yield rows


def outcome_lines(messages: Iterable[MessageState]) -> list[Line]:
    """Return the outcomes of those messages that await no further receipt."""
    return [_line(each) for each in messages if each.status in ("done", "rejected", "failed")]


def _line(state: MessageState) -> Line:
    line: Line = {"outcome": state.status, "id": state.message_id}
    return line | {"error": state.code, "message": state.detail} if state.code else line


def _read_news(place: _FeedPlace) -> Operation[tuple[_FeedPlace, dict[bytes, int]]]:
    """Return the place after the next new rows, and the bitmap of their messages by row id."""
    outcomes, failures = "FROM ciphermq_outbox_outcome", "FROM ciphermq_outbox_failed"
    if not (yield Sql(f"SELECT 1 {outcomes} WHERE rowid = $1 AND at_ms = $2", *place[:2])):
        place = place._replace(outcome=0, outcome_ms=0)
    changed: dict[bytes, int] = {}
    rows = yield Sql(
        f"SELECT rowid, at_ms, id, bits {outcomes} WHERE rowid > $1 ORDER BY rowid LIMIT {_PAGE}",
        place.outcome,
    )
    for number, at_ms, base, bits in rows:
        place = place._replace(outcome=number, outcome_ms=at_ms)
        changed[base] = changed.get(base, 0) | decode_bits(bits)
    # Each waiting message with an ordering key has an entry here too, which is not a failure. The
    # place moves past those entries, so that they are read only once.
    rows = yield Sql(
        f"SELECT seq, id, bits, id IS NOT NULL AND {key_blockers.IS_FAILURE} {failures}"
        " WHERE seq > $1 ORDER BY seq",
        place.failure,
    )
    for number, base, bits, is_failure in rows:
        place = place._replace(failure=number)
        if is_failure:
            changed[base] = changed.get(base, 0) | decode_bits(bits)
    return place, changed


def _store_place(place: _FeedPlace) -> Operation[None]:
    for name, number in place._asdict().items():
        yield from marks.store(_MARK.format(name), number)
