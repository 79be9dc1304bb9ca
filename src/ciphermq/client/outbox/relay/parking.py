"""Keeps a service's distant jobs in its Outbox, so that they need no old key.

A delayed message waits at the broker, sealed to the key that its receiver has today. If that key
rotates, a job for next year keeps the key alive until its hard limit, and then can't be opened. An
Outbox's rows have no such problem, because the relay re-encrypts them after each rotation.

So the relay *parks* a distant job: the row stays in the Outbox, and is sent shortly before it is
due. Only the relay of a running `Service` with a key schedule does that, and only for the jobs that
this service handles itself. Such a service must run when the job is due anyway. Other programs may
rely on the broker to have a delayed message, for example because they end after sending it.

A parked row looks like a lost one, except that its `sent_ms` is `-due_ms`. An older relay therefore
sends it at once, as that relay would have done with a new row. The index on `sent_ms` sorts parked
rows by due time, so our search for lost rows finds those that must leave, and reads no other.

A row whose private key is missing usually holds up its route, so that no later row overtakes it.
A distant job has no place in that order. It stays parked without its key, and fails if the key is
still missing when the job should leave. `Outbox.retry` can then send it. Only a relay whose key
was replaced lets the job wait, because a relay with the new key is about to take over.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final, NamedTuple, Self

from ciphermq._common import limits
from ciphermq.client.outbox import row_locks, row_states
from ciphermq.client.outbox.outcomes import numbers
from ciphermq.client.outbox.relay import unreadable_rows
from ciphermq.client.outbox.relay.unreadable_rows import FailedPage
from ciphermq.client.rotation.hard_limit import EARLY_MS
from ciphermq.client.sending.sealing import Route
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.database.index_hints import first_rows
from ciphermq.database.operations import Operation, Rows, Sql
from ciphermq.errors import CipherMQError
from ciphermq.identity.files import RotationSettings
from ciphermq.identity.identity import Identity
from ciphermq.protocol import ids

# ruff: noqa: S608 - only constants and numbers are put into statements

PARKED_JOB_LEAD: Final = 7 * limits.DAY  # limit
"""How long before its due time a parked job leaves the Outbox for the broker. The job leaves later
if it would otherwise keep a key beyond `retention_days`, but at least an hour before it is due.
"""

_SHORTEST_LEAD_MS: Final = 3_600_000
_PARKED_TOGETHER: Final = 1000


def horizon_ms(schedule: RotationSettings | None, now_ms: int) -> int:
    """Return the latest due time of the jobs that belong at the broker now."""
    latest_ms = now_ms + PARKED_JOB_LEAD * 1000
    if schedule is not None:
        # A message that waits at the broker keeps the keys from `record_days + 1` days before it
        # was sealed: see `rotation.retention`. The oldest of those keys is due for deletion when
        # this day begins, so the job must be due earlier.
        day = now_ms // DAY_MS - (schedule.record_days + 1) + schedule.retention_days
        latest_ms = min(latest_ms, day * DAY_MS - EARLY_MS - 1)
    return max(latest_ms, now_ms + _SHORTEST_LEAD_MS)


class _LeavingJob(NamedTuple):
    """A row to send, with the columns that show whether it is a parked job that is leaving."""

    seq: int
    due_ms: int
    asks_for_receipts: bool
    was_parked: bool
    """Whether `sent_ms` still shows that the row was parked: see `row_states`."""
    base: bytes | None
    key_id: bytes | None

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        _, seq, due_ms, receipts, sent_ms, base, key_id = row
        return cls(seq, due_ms, receipts == 1, sent_ms < 0, base, key_id)


class ParkingRule:
    """Says which rows one relay parks, and until when a row stays parked."""

    def __init__(self, identity: Identity) -> None:
        self.handled_queues: Collection[str] = ()
        """The queues that the relay's service handles. It is empty for any other relay, which
        parks nothing, but leaves parked rows alone until their time.
        """
        self._identity = identity

    def applies_to(self, route: Route | None) -> bool:
        """Return whether the relay parks the distant messages of this route."""
        if route is None or self._identity.settings.rotation is None:
            return False
        queue = route.routing_key or self._identity.name
        return self.is_own(route) and queue in self.handled_queues

    def is_own(self, route: Route | None) -> bool:
        """Return whether a route leads only to this identity, so that it may have parked jobs."""
        return route is not None and route.to == (self._identity.name,) and not route.exchange

    def horizon_ms(self, now_ms: int) -> int:
        """Return the latest due time of the jobs that belong at the broker now."""
        return horizon_ms(self._identity.settings.rotation, now_ms)

    def fail_leaving(
        self, route: int, first: int, key_id: bytes, error: CipherMQError, now_ms: int
    ) -> Operation[FailedPage | None]:
        """Fail the parked jobs that should leave now, but need the missing data key `key_id`.

        This reads a page of the route's rows, from the `seq` `first` on. It returns None, and fails
        nothing, if that first row is no such job.
        """
        rows = yield from _page("due_ms, receipts, sent_ms, id, data_key", route, first)
        leaving = [
            job.seq
            for job in map(_LeavingJob.from_row, rows)
            if job.key_id == key_id
            and job.asks_for_receipts
            and job.due_ms <= self.horizon_ms(now_ms)
            and (job.was_parked or self._was_distant(job.base, job.due_ms))
        ]
        return (yield from unreadable_rows.fail_rows(leaving, error)) if first in leaving else None

    def _was_distant(self, base: bytes | None, due_ms: int) -> bool:
        """Return whether a job was distant when it was added, at the time that its id begins with.

        A row doesn't show that it was parked after a `retry`, after it has been sent once, or in a
        backup from before a relay saw it.
        """
        if base is None or self._identity.settings.rotation is None:
            return False
        return due_ms > self.horizon_ms(ids.made_ms(base))


class _ParkableJob(NamedTuple):
    """A row to send, with the columns that show whether it must be parked."""

    seq: int
    due_ms: int
    asks_for_receipts: bool

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        _, seq, due_ms, receipts = row
        return cls(seq, due_ms, receipts == 1)


def park(route: int, first: int, horizon_ms: int) -> Operation[set[int]]:
    """Park the jobs due after `horizon_ms` in a page of a route's rows, from the `seq` `first` on.

    Returns the rows that were left out, because another transaction has locked them.
    """
    rows = yield from _page("due_ms, receipts", route, first)
    jobs = map(_ParkableJob.from_row, rows)
    seqs = [job.seq for job in jobs if job.asks_for_receipts and job.due_ms > horizon_ms]
    if not seqs:
        return set()
    return (yield from row_locks.update(row_states.SET_PARKED, f"seq IN ({numbers(seqs)})"))


def _page(columns: str, route: int, first: int) -> Operation[Rows]:
    """Return the route, the `seq` and `columns` of a route's rows to send, from `first` on."""
    to_send = (
        f"SELECT route, seq, {columns} FROM ciphermq_outbox_waiting"
        # Use BETWEEN, because with `route =` PostgreSQL may scan the primary key.
        f" WHERE route BETWEEN $1::bigint AND $1::bigint AND {row_states.IS_TO_SEND}"
        " AND seq >= $2::bigint"
    )
    return (yield Sql(first_rows(to_send, "route, seq", _PARKED_TOGETHER), route, first))
