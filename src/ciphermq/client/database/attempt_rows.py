"""The rows of `ciphermq_service_attempts`, the same in SQLite and in PostgreSQL.

A service's workers count attempts in this table. Its Outbox uses the table too, to show, run and
cancel waiting jobs. Older replicas insert rows by position, so the table can get no new column.
Further facts are therefore words in the column `last_copy`, which such a replica only compares.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ciphermq.client.database.operations import Operation, Sql

CANCELLED: Final = "cancelled"
"""The `last_copy` of a rejected row whose message an operator has cancelled."""
PENDING: Final = "pending "
"""Begins the `last_copy` of a rejected row whose message is no dead letter yet. The rejection's
reason and detail follow, as a JSON list.
"""
DUE: Final = "due"
"""A flag that says that `at_ms` is the next attempt's time, although a call is unfinished."""
KEYED: Final = "key"
"""A flag that says that the handler has a `key`, so that the message waits inside its worker."""
REDRIVEN: Final = "redriven"
"""A flag that says that the message was once rejected, so that its sender no longer resends it."""

COLUMNS: Final = "failures, unfinished, rejected, last_copy, at_ms"


class AttemptRow(NamedTuple):
    """A service's record of a message that has not succeeded at its first delivery."""

    failures: int = 0
    """How many calls have raised an error."""
    unfinished: int = 0
    """How many calls in a row have timed out, have ended with their process, or are still
    running.
    """
    rejected: int = 0
    last_copy: str = ""
    """The `copy` and the `flags`, with spaces between them. It is empty in a new row."""
    at_ms: int = 0
    """When the next attempt is due if the message `is_waiting`, or when its last call began."""

    @property
    def copy(self) -> str:
        """The batch id of the copy that the service keeps, or that was rejected first.

        A sender may resend a message. Each copy arrives in its own batch, and a newer batch has a
        higher id.
        """
        return self.last_copy.partition(" ")[0]

    @property
    def flags(self) -> list[str]:
        """The row's flags. A rejected row has none."""
        return [] if self.rejected else self.last_copy.split()[1:]

    @property
    def is_waiting(self) -> bool:
        """Whether the message's last call is known to be over, and another attempt will follow."""
        has_ended = not self.unfinished or DUE in self.flags
        return bool(self.last_copy) and has_ended and not self.rejected

    @property
    def is_cancelled(self) -> bool:
        """Whether an operator has cancelled the message."""
        return self.last_copy == CANCELLED


def key_of(queue: str, sender: str | None, message_id: str, digest: bytes) -> str:
    """Return the key of a message's row, which is the same for each copy of the message."""
    return f"{queue} {sender} {message_id} {digest[:8].hex()}"


def read(key: str) -> Operation[AttemptRow | None]:
    """Return a row, or None if there is none."""
    rows = yield Sql(
        f"SELECT {COLUMNS} FROM ciphermq_service_attempts WHERE message = $1::text",  # noqa: S608
        key,
    )
    return AttemptRow(*rows[0]) if rows else None


def lock(key: str, now_ms: int) -> Operation[AttemptRow]:
    """Lock and return a row, which is created if needed."""
    yield Sql(
        "INSERT INTO ciphermq_service_attempts VALUES ($1::text, 0, 0, 0, '', $2::bigint)"
        " ON CONFLICT (message) DO UPDATE SET at_ms = ciphermq_service_attempts.at_ms",
        *(key, now_ms),
    )
    return (yield from read(key)) or AttemptRow()


def store(key: str, row: AttemptRow) -> Operation[None]:
    """Replace a row that the caller has locked."""
    yield Sql(
        "UPDATE ciphermq_service_attempts SET failures = $2::int, unfinished = $3::int,"
        " rejected = $4::int, last_copy = $5::text, at_ms = $6::bigint WHERE message = $1::text",
        *(key, *row),
    )


def delete(key: str) -> Operation[None]:
    """Delete a row, if there is one."""
    yield Sql("DELETE FROM ciphermq_service_attempts WHERE message = $1::text", key)
