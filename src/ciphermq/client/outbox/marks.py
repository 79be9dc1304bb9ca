"""Named numbers, called marks, that an Outbox stores about itself.

Marks are rows of `ciphermq_outbox_source`, which maps names to numbers. Every relay needs them, and
a table of their own would require a migration.
"""

from __future__ import annotations

from typing import Final

from ciphermq.client.database.operations import Operation, Sql

SERVER: Final = "ciphermq: server"
"""Identifies the PostgreSQL server and table on which the last relay ran."""

RESTORED: Final = "ciphermq: restored at"
"""When a relay last found that the database may have been restored to an earlier state."""

RESENT: Final = "ciphermq: resent to "
"""Followed by a receiver's name. A receipt from that receiver whose `reached_ms` is below the
stored time is for batches from before the last `resend`.
"""

RESENT_AT: Final = RESENT + "{} at"
"""When `resend` last ran for the receiver whose name is filled in."""

RESENDING_SINCE: Final = "ciphermq: staged for "
"""Followed by a receiver's name. Stores the `since` of a `resend` that has not yet put back all
lost messages, so that a further `resend` with a later time doesn't leave them out.
"""

RECOVERED: Final = "ciphermq: recovered in route {}"
"""For the route whose number is filled in: the creation time of the newest message that `retry` or
`resend` has brought back. See `recovered`.
"""

PRUNED: Final = "ciphermq: pruned until"
"""The time before which receipts have been pruned."""

LAST_PLACE: Final = "ciphermq: last place"
"""The highest position in key order that a relay has assigned. See `key_order`."""

SERVICE: Final = "ciphermq: service"
"""Present if a `Service` uses this Outbox. See `rejected_messages`."""

STALLED_SINCE: Final = "ciphermq: stalled since"
"""The time since which the relay has been waiting for a confirm. See `stalls`."""

STALLED_UNTIL: Final = "ciphermq: stalled until"
"""When `STALLED_SINCE` expires."""

READER: Final = "ciphermq: reader "
"""Followed by a reader's name and certificate, which don't fit into the stored number. See
`reader_certificates`.
"""


def read(name: str) -> Operation[int | None]:
    """Return the number that is stored under this name, or None if there is none."""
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
