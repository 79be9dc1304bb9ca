"""Single numbers that an Outbox stores about itself.

They are rows of `ciphermq_outbox_source`, which maps names to numbers. A table of their own would
need a migration, and every relay needs them.
"""

from __future__ import annotations

from typing import Final

from ciphermq.client.database.operations import Operation, Sql

SERVER: Final = "ciphermq: server"
"""The PostgreSQL server and table on which the last relay has run."""

RESTORED: Final = "ciphermq: restored at"
"""When a relay last found that the database may have gone back in time."""

RESENT: Final = "ciphermq: resent to "
"""With a receiver's name: its receipts that reach less far are for batches from before the last
`resend`."""

RESENT_AT: Final = RESENT + "{} at"
"""With a receiver's name: when the last `resend` ran."""

RESENDING_SINCE: Final = "ciphermq: staged for "
"""With a receiver's name: the `since` of a `resend` that has not yet put back all of the lost
messages. With a later time, the next `resend` would leave the others out."""

RECOVERED: Final = "ciphermq: recovered in route {}"
"""With a route's number: when its newest message was added that `retry` or `resend` has brought
back. See `recovered`."""

PRUNED: Final = "ciphermq: pruned until"
"""Receipts from before this time are deleted."""

LAST_PLACE: Final = "ciphermq: last place"
"""The highest place that a relay has given: see `key_order`."""

SERVICE: Final = "ciphermq: service"
"""A `Service` uses this Outbox: see `rejected_messages`."""

STALLED_SINCE: Final = "ciphermq: stalled since"
"""Since when the relay has had no confirm: see `stalls`."""

STALLED_UNTIL: Final = "ciphermq: stalled until"
"""When `STALLED_SINCE` expires."""

READER: Final = "ciphermq: reader "
"""With a reader's name and certificate, which no number could hold: see `reader_certificates`."""


def read(name: str) -> Operation[int | None]:
    """The number with this name."""
    rows = yield Sql("SELECT position FROM ciphermq_outbox_source WHERE source = $1::text", name)
    return rows[0][0] if rows else None


def store(name: str, number: int) -> Operation[None]:
    """Store a number under a name."""
    yield Sql(
        "INSERT INTO ciphermq_outbox_source VALUES ($1::text, $2::bigint)"
        " ON CONFLICT (source) DO UPDATE SET position = excluded.position",
        *(name, number),
    )


def delete(name: str) -> Operation[None]:
    """Delete the number with this name."""
    yield Sql("DELETE FROM ciphermq_outbox_source WHERE source = $1::text", name)
