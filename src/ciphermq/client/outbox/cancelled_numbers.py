"""Keeps a service from reporting its own cancelled jobs as a gap.

A worker reports a sequence number that the broker has confirmed, and that never arrives. If the
broker loses a job, the relay normally resends it in time. A cancelled job is not resent, so its
number would stay missing. The service's Inbox is in the same database as its Outbox, so the
cancellation stores the number there as settled, just as a worker does that discards the job.
"""

from __future__ import annotations

from typing import Final

from ciphermq.client.outbox import service_tables
from ciphermq.client.receiving import seen_numbers
from ciphermq.database.operations import Operation, Sql
from ciphermq.protocol import spans
from ciphermq.protocol.bitmap import Bitmap

TABLE: Final = service_tables.SIGHTINGS


def settle(service: str, queue: str, route: int, first: int, bits: Bitmap) -> Operation[None]:
    """Record the numbers of the jobs `bits` as settled. `first` is their row's `first_number`."""
    if not (first and bits and (yield from service_tables.can_add_sightings())):
        return
    streams = yield Sql("SELECT stream FROM ciphermq_outbox_stream WHERE route = $1::bigint", route)
    for (stream,) in streams:
        # No receiver has got a batch, so the sighting must say nothing but which numbers to expect
        # no longer.
        sighting = seen_numbers.Sighting(
            queue,
            service,
            bytes(stream),
            vouched=(),
            first=0,
            sealed_ms=0,
            began_ms=0,
            in_order=False,
            untouched=False,
            reader=0,
            reader_ms=0,
            at_ms=0,
            settled=spans.of(spans.of_bits(first, bits)),
        )
        yield Sql(
            f"INSERT INTO {TABLE} (queue, sighting) VALUES ($1::text, $2::bytea)",  # noqa: S608
            *(queue, seen_numbers.encode(sighting)),
        )
