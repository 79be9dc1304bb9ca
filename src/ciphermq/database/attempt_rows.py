"""The rows of `ciphermq_service_attempts`, the same in SQLite and in PostgreSQL.

A service's workers count attempts in this table. Its Outbox uses the table too, to show, run and
cancel waiting jobs. Older replicas insert rows by position, so the table can get no new column.
Further facts are therefore words in the column `last_copy`, which such a replica only compares::

    state              rejected  last_copy
    new                0         nothing
    unfinished         0         COPY [key] [redriven]
    waiting            0         COPY [due] [key] [redriven]
    rejection pending  1         pending ["REASON", "DETAIL"]
    rejected           1         COPY
    cancelled          1         cancelled

A waiting row has the word `due` if it counts unfinished calls. Each dead letter has a row of its
own, whose `last_copy` is the dead letter's index in its batch.

Only this module knows these words, and the column gets no further one. A new fact needs a table of
its own.
"""

from __future__ import annotations

import enum
import json
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.database.index_hints import in_range
from ciphermq.database.operations import Operation, RowLockSql, Sql
from ciphermq.protocol import ids

# ruff: noqa: S608 - only constants are put into statements


TABLE: Final = "ciphermq_service_attempts"

SCHEMA: Final = (
    """
    CREATE TABLE ciphermq_service_attempts (
        message text PRIMARY KEY,
        failures integer NOT NULL,
        unfinished integer NOT NULL,
        rejected integer NOT NULL,
        last_copy text NOT NULL,
        at_ms bigint NOT NULL
    );
    CREATE INDEX ciphermq_service_attempts_age ON ciphermq_service_attempts (at_ms)
    """,
)
"""The table's migrations, which are the same in SQLite and in PostgreSQL."""

COLUMNS: Final = "failures, unfinished, rejected, last_copy, at_ms"

_CANCELLED: Final = "cancelled"
_PENDING: Final = "pending "
_DUE: Final = "due"
_KEYED: Final = "key"
_REDRIVEN: Final = "redriven"

_CANCELLED_FOR_MS: Final = limits.MAX_DELAY * 1000
"""How far a cancelled row's time lies after the cancellation. Rows are pruned by their time, and
such a row must outlast the longest delay.
"""


class AttemptState(enum.Enum):
    """How far a service has got with a message."""

    NEW = enum.auto()
    """Nothing is on record: `lock` has just created the row."""
    UNFINISHED = enum.auto()
    """A call has begun at `at_ms`. It is still running, has timed out, or its process has died."""
    WAITING = enum.auto()
    """The last call is known to be over, and the next attempt is due at `at_ms`."""
    REJECTION_PENDING = enum.auto()
    """A call was rejected after its timeout, and the next delivery becomes the dead letter."""
    REJECTED = enum.auto()
    """The message has become a dead letter at `at_ms`."""
    CANCELLED = enum.auto()
    """An operator or the application has cancelled the message, so every copy is discarded."""


class AttemptRow(NamedTuple):
    """A service's record of a message that has not succeeded at its first delivery."""

    state: AttemptState = AttemptState.NEW
    at_ms: int = 0
    """The time that the `state` describes. Rows are also pruned by this time."""
    copy: str = ""
    """The batch id of the copy that the service keeps, or that was rejected first.

    A sender may resend a message. Each copy arrives in its own batch, and a newer batch has a
    higher id.
    """
    failures: int = 0
    """How many calls have raised an error."""
    unfinished: int = 0
    """How many calls in a row have timed out, have ended with their process, or are still
    running.
    """
    has_key: bool = False
    """Whether the handler has a `key`, so that the message waits inside its worker."""
    is_redriven: bool = False
    """Whether the message was once rejected, so that its sender no longer resends it."""
    rejection: tuple[str, str] = ("", "")
    """The reason and the detail of a pending rejection."""

    @property
    def attempts(self) -> int:
        """The attempts so far, including one that is running."""
        return self.failures + self.unfinished

    @property
    def has_ended(self) -> bool:
        """Whether the message is rejected or cancelled, so that no further attempt follows."""
        return self.state in _ENDED


_ENDED: Final = (AttemptState.REJECTION_PENDING, AttemptState.REJECTED, AttemptState.CANCELLED)


def _decode(
    failures: int, unfinished: int, rejected: int, last_copy: str, at_ms: int
) -> AttemptRow:
    row = AttemptRow(at_ms=at_ms, failures=failures, unfinished=unfinished)
    if last_copy == _CANCELLED:
        return row._replace(state=AttemptState.CANCELLED)
    if last_copy.startswith(_PENDING):
        reason, detail = json.loads(last_copy.removeprefix(_PENDING))
        return row._replace(state=AttemptState.REJECTION_PENDING, rejection=(reason, detail))
    if rejected:
        return row._replace(state=AttemptState.REJECTED, copy=last_copy)
    if not last_copy:
        return row
    copy, *flags = last_copy.split()
    state = AttemptState.UNFINISHED if unfinished and _DUE not in flags else AttemptState.WAITING
    return row._replace(
        state=state, copy=copy, has_key=_KEYED in flags, is_redriven=_REDRIVEN in flags
    )


def encode(row: AttemptRow) -> tuple[int, int, int, str, int]:
    """Return the values of a row's `COLUMNS`."""
    return row.failures, row.unfinished, int(row.has_ended), _last_copy(row), row.at_ms


def _last_copy(row: AttemptRow) -> str:
    if row.state is AttemptState.CANCELLED:
        return _CANCELLED
    if row.state is AttemptState.REJECTION_PENDING:
        return _PENDING + json.dumps(row.rejection)
    flags = {
        _DUE: row.state is AttemptState.WAITING and row.unfinished > 0,
        _KEYED: row.has_key,
        _REDRIVEN: row.is_redriven,
    }
    return " ".join([row.copy, *(flag for flag, is_set in flags.items() if is_set)])


# --- keys ---------------------------------------------------------------------------------------


def key_of(queue: str, sender: str | None, message_id: str, digest: bytes) -> str:
    """Return the key of a message's row, which is the same for each copy of the message."""
    return f"{queue} {sender} {message_id} {digest[:8].hex()}"


def key_in_outbox(queue: str, sender: str, base: bytes, index: int, count: int) -> str:
    """Return the key that a worker uses for one of the `count` messages of an Outbox's row."""
    digest = count.to_bytes(8, "big")  # as `runs.split` makes it
    return key_of(queue, sender, ids.message_id(base, index), digest)


def dead_letter_key(key: str, copy: str) -> str:
    """Return the key of the row that records a copy as a dead letter."""
    return f"{key} {copy}"


# --- a message's row ----------------------------------------------------------------------------


def read(key: str) -> Operation[AttemptRow | None]:
    """Return a row, or None if there is none."""
    rows = yield Sql(f"SELECT {COLUMNS} FROM {TABLE} WHERE message = $1::text", key)
    return _decode(*rows[0]) if rows else None


def exists_any(keys: list[str]) -> Operation[bool]:
    """Return whether one of these keys has a row."""
    listed = ", ".join(f"${place}::text" for place in range(1, len(keys) + 1))
    return bool((yield Sql(f"SELECT 1 FROM {TABLE} WHERE message IN ({listed})", *keys)))


def read_open(after_ms: int) -> Operation[list[tuple[str, AttemptRow]]]:
    """Return the unfinished and the waiting rows whose time is later than `after_ms`.

    Each row comes with its message's queue, sender and id, which have spaces between them.
    """
    rows = yield Sql(
        f"SELECT message, {COLUMNS} FROM {TABLE}"
        " WHERE rejected = 0 AND last_copy <> '' AND at_ms > $1::bigint",
        after_ms,
    )
    return [(key.rpartition(" ")[0], _decode(*columns)) for key, *columns in rows]


def read_cancelled(from_ms: int, before_ms: int) -> Operation[list[str]]:
    """Return the ids of the messages that were cancelled from `from_ms` until `before_ms`."""
    in_span = in_range("at_ms", above="$1::bigint", below="$2::bigint")
    rows = yield Sql(
        f"SELECT message FROM {TABLE} WHERE {in_span} AND last_copy = '{_CANCELLED}'",
        *(from_ms - 1 + _CANCELLED_FOR_MS, before_ms + _CANCELLED_FOR_MS),
    )
    return [key.rsplit(" ", 2)[1] for (key,) in rows]


def lock(key: str, now_ms: int) -> Operation[AttemptRow]:
    """Lock and return a row, which is created if needed."""
    yield Sql(
        f"INSERT INTO {TABLE} VALUES ($1::text, 0, 0, 0, '', $2::bigint)"
        f" ON CONFLICT (message) DO UPDATE SET at_ms = {TABLE}.at_ms",
        *(key, now_ms),
    )
    return (yield from read(key)) or AttemptRow()


def giving_way[T](operation: Operation[T], wait_ms: int) -> Operation[T]:
    """Run `operation`, but fail soon if another transaction in PostgreSQL has locked a row.

    An application's transaction that has cancelled a job holds the job's row until its end. The
    limit on waiting lasts for the rest of the caller's transaction.
    """
    yield RowLockSql("SELECT set_config('lock_timeout', $1::text, true)", f"{wait_ms:d}ms")
    return (yield from operation)


def store(key: str, row: AttemptRow) -> Operation[None]:
    """Replace a row that the caller has locked."""
    yield Sql(
        f"UPDATE {TABLE} SET failures = $2::int, unfinished = $3::int,"
        " rejected = $4::int, last_copy = $5::text, at_ms = $6::bigint WHERE message = $1::text",
        *(key, *encode(row)),
    )


def cancel(key: str, now_ms: int) -> Operation[None]:
    """Mark a row that the caller has locked as cancelled."""
    return store(key, AttemptRow(AttemptState.CANCELLED, now_ms + _CANCELLED_FOR_MS))


def delete(key: str) -> Operation[None]:
    """Delete a row, if there is one."""
    yield Sql(f"DELETE FROM {TABLE} WHERE message = $1::text", key)


def deletion_before(before_ms: int) -> Sql:
    """Return a statement that deletes the rows of messages and of dead letters whose time is before
    `before_ms`.
    """
    return Sql(f"DELETE FROM {TABLE} WHERE at_ms < $1::bigint", before_ms)


# --- a dead letter's row ------------------------------------------------------------------------


def add_dead_letter(key: str, copy: str, index: int | None, now_ms: int) -> Operation[None]:
    """Record that a copy has become a dead letter. `index` is its index in its batch, if known."""
    yield Sql(
        f"INSERT INTO {TABLE} VALUES ($1::text, 0, 0, 1, $2::text, $3::bigint)",
        *(dead_letter_key(key, copy), "" if index is None else str(index), now_ms),
    )


def dead_letter_id(key: str, copy: str) -> Operation[str | None]:
    """Return the broker's id of a copy's dead letter, or None if that is not on record."""
    index = yield from _read_index(key, copy)
    # 2.0.0b6 and older store no index.
    return ids.message_id(bytes.fromhex(copy), int(index)) if index else None


def remove_dead_letter(key: str, copy: str) -> Operation[bool]:
    """Delete the record of a copy's dead letter, and return whether there was one."""
    if (yield from _read_index(key, copy)) is None:
        return False
    yield from delete(dead_letter_key(key, copy))
    return True


def _read_index(key: str, copy: str) -> Operation[str | None]:
    select = f"SELECT last_copy FROM {TABLE} WHERE message = $1::text"
    rows = yield Sql(select, dead_letter_key(key, copy))
    return str(rows[0][0]) if rows else None
