"""Cancels a service's own job in the application's transaction, for `Service.cancel`.

The cancellation marks the job's row of attempts, deletes its waiting row and its blocker (see
`key_blockers`), and adds a failed entry. A rollback undoes all that. The application may keep its
transaction open for long, so we don't take the relay's lock. In PostgreSQL, the others meet the
locked rows like this:

- A worker locks the row of attempts before each call of a delayed or paused job. So either the
  cancellation sees that call and changes nothing, or the worker sees the cancellation. While the
  transaction is open, the worker returns the job to the broker for a moment.
- The relay and an operator's commands never wait long for any of these rows.
- A second cancellation of the job waits for the first one's transaction.

Only the relay may change the table of ordering keys, so its check for ended messages frees the
job's key. A cancelled job can't be taken for a gap: a delayed job has no sequence number, and a
worker has counted a paused job's number as arrived.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ciphermq._common import clock
from ciphermq.client.outbox import service_tables
from ciphermq.client.outbox.order import key_blockers
from ciphermq.database import attempt_rows
from ciphermq.database.attempt_rows import AttemptRow, AttemptState
from ciphermq.database.operations import CountedWrite, Operation, Sql, for_any, together
from ciphermq.protocol import ids

CANCELLED_BY_SERVICE: Final = "the service cancelled this job"
"""The `detail` of the job's failed entry."""


class _JobCopy(NamedTuple):
    """One of a message's waiting rows."""

    seq: int
    route: int
    routing_key: str
    due_ms: int
    is_own_job: bool
    """Whether the row has one message, which asks for a receipt and goes only to the service."""


def _read_copies(base: bytes, service: str) -> Operation[list[_JobCopy]]:
    # DISTINCT is needed because two transactions in PostgreSQL can both store a route.
    rows = yield Sql(
        "SELECT DISTINCT w.seq, route, routing_key, due_ms,"
        " receivers = $2::text AND exchange = '' AND receipts > 0 AND count = 1"
        " FROM ciphermq_outbox_waiting w JOIN ciphermq_outbox_route r ON r.id = route"
        " WHERE w.id = $1::bytea",
        *(base, service),
    )
    return [_JobCopy(*row) for row in rows]


def cancel(service: str, message_id: str) -> Operation[bool]:
    """Cancel a delayed or paused job that `service` has sent to itself, and return True.

    For any other message, change nothing and return False. In SQLite, the caller must hold the
    write lock.
    """
    base, index = ids.parse_message_id(message_id)
    copies = yield from _read_copies(base, service)
    if index or len(copies) != 1:
        return False
    job = copies[0]
    key = attempt_rows.key_in_outbox(job.routing_key or service, service, base, 0, 1)
    # Look before locking. A lock on a running job's row would hold up the job's worker until the
    # application's transaction ends.
    if not (job.is_own_job and _waits((yield from attempt_rows.read(key)), job.due_ms)):
        return False
    if not (yield from _take_from_outbox(key, job.seq, job.due_ms)):
        return False
    yield from attempt_rows.cancel(key, clock.now_ms())
    yield from key_blockers.delete((base, job.route))
    yield Sql(
        "INSERT INTO ciphermq_outbox_failed (route, count, code, detail, at_ms, id, bits)"
        " VALUES ($1::bigint, 1, 'cancelled', $2::text, $3::bigint, $4::bytea, $5::bytea)",
        *(job.route, CANCELLED_BY_SERVICE, clock.now_ms(), base, b"\x01"),
    )
    return True


def forget_between(from_ms: int, before_ms: int) -> Operation[None]:
    """Delete the failed entries of the jobs that the service cancelled in this span of time.

    An application may move reminders all day, and no operator needs to look at those entries. No
    index has their times, so we find the jobs through their rows of attempts.
    """
    if not (yield from service_tables.can_read_attempts()):
        return
    cancelled = yield from attempt_rows.read_cancelled(from_ms, before_ms)
    delete = (
        "DELETE FROM ciphermq_outbox_failed WHERE id = ANY ($1::bytea[])"  # noqa: S608
        f" AND code = 'cancelled' AND detail = '{CANCELLED_BY_SERVICE}'"
    )
    yield from together(for_any(delete, [ids.parse_message_id(each)[0] for each in cancelled]))


def _take_from_outbox(key: str, seq: int, due_ms: int) -> Operation[bool]:
    """Lock a job's row of attempts and delete its waiting row, unless the job no longer waits.

    Since we read those rows, a worker may have begun a call, or the relay may have ended the job.
    We must then leave no lock behind, and only a rollback releases one. So we use a savepoint.
    """
    yield Sql("SAVEPOINT ciphermq_cancel")
    row = yield from attempt_rows.lock(key, clock.now_ms())
    delete = Sql("DELETE FROM ciphermq_outbox_waiting WHERE seq = $1::bigint", seq)
    is_taken = _waits(row, due_ms) and bool((yield CountedWrite(delete)))
    if not is_taken:
        yield Sql("ROLLBACK TO ciphermq_cancel")
    yield Sql("RELEASE ciphermq_cancel")
    return is_taken


def _waits(row: AttemptRow | None, due_ms: int) -> bool:
    """Return whether a job waits for a retry, or for the end of its delay.

    A job that is due and has no row may be in its queue, but may also be done.
    """
    if row is None or row.state is AttemptState.NEW:
        return due_ms > clock.now_ms()
    return row.state is AttemptState.WAITING
