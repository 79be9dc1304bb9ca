"""Counts a failing message's delivery attempts, in a row of the service's database.

The broker can't count these attempts: the sender resends the message while it is being retried, and
each copy would have a count of its own. A process can't count them in memory either, since the
message may crash the process, and the next attempt may go to another replica. A message that
succeeds at its first delivery gets no row.

If the sender resends a message that was already rejected, that copy becomes a dead letter too,
without a handler call. Such a copy is never just deleted, because the first dead letter may have
been purged, or lost in a restore. Each dead letter also gets a row of its own. If an operator moves
a dead letter back to its queue (a redrive), that row tells the service to handle it again.

If the handler has a `backoff` function, the message's row also stores when the next attempt is due.
Asking the broker to delay the message is not enough: that delay ends when the broker restarts, and
it doesn't apply to copies that the sender resends.
"""

from __future__ import annotations

import threading
from typing import Final, NamedTuple

from ciphermq._common import clock, limits
from ciphermq._common.clock import now_ms
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.protocol.retry_policy import Reject, RetryPolicy, backoff
from ciphermq.service.backoff import HandlerBackoff

SERVICE_HISTORY: Final = 30 * limits.DAY  # limit
"""How long a service remembers a message's failures and its rejection. A copy that arrives later is
handled like a new message.
"""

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

_EXISTS: Final = "SELECT 1 FROM ciphermq_service_attempts WHERE message = $1::text"
_DELETE: Final = "DELETE FROM ciphermq_service_attempts WHERE message = $1::text"

FURTHER_COPY: Final = settlements.reject("rejected-before", "another copy of it was rejected")


class _Row(NamedTuple):
    failures: int = 0
    """How many calls have raised an error."""
    unfinished: int = 0
    """How many calls in a row have timed out, have ended with their process, or are still
    running.
    """
    rejected: int = 0
    last_copy: str = ""
    """The batch id of the copy of this message that the handler last got, or that was rejected
    first.

    A sender may resend a message. Each copy arrives in its own batch, so the batch id tells the
    copies apart.
    """
    at_ms: int = 0
    """When the last call began or ended. If the handler has a `backoff` and has failed, this is
    instead the time at which the next attempt is due.
    """


class CrashIsolation:
    """Keeps a process from running two suspected poison messages at the same time.

    A message is suspected if its handler calls have repeatedly timed out, or their process has
    died. If a poison message crashes the process, every other running call loses an attempt too.
    Without this isolation, a slow but harmless message could be retried beside the poison message
    each time, until both were rejected. The broker also isolates suspected messages, but only
    within one queue. This class is thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: Message | None = None
        self._until = 0.0

    def admits(self, message: Message, timeout: float) -> bool:
        """Return whether this message, which is suspected of crashing workers, may run now.

        If so, other suspected messages must wait until this message is settled, or for `timeout`
        seconds. The timeout is needed because a receiver that fails leaves its messages unsettled.
        """
        with self._lock:
            now = clock.source.monotonic()
            if self._running is None or self._running.settled or now > self._until:
                self._running, self._until = message, now + timeout
            return self._running is message


class MessageHistory:
    """The database operations that count a message's delivery attempts.

    One object serves one delivery of the message. Each operation needs a transaction of its own.
    """

    def __init__(
        self,
        queue: str,
        message: Message,
        max_tries: int | None = None,
        backoff: HandlerBackoff | None = None,
    ) -> None:
        """Create the history. `max_tries` is the queue's current limit on attempts, if known.
        `backoff` chooses the pauses between attempts, if the handler has such a function.
        """
        origin = message.origin
        self._message = message
        self._key = f"{queue} {message.sender} {message.id} {origin.digest[:8].hex()}"
        self._copy = (origin.carrier or origin).batch_id.hex()
        self._dead_letter_key = f"{self._key} {self._copy}"
        self._policy = RetryPolicy(queue, max_tries or origin.max_tries)
        self._backoff = backoff if backoff is not None and backoff.applies_to(message) else None
        self.earlier_failures = 0
        """How many calls for this message failed before the current one. `end` sets this."""

    def exists(self) -> Operation[bool]:
        """Return whether any attempt has been recorded for the message. This operation writes
        nothing.
        """
        return bool((yield Sql(_EXISTS, self._key)))

    def begin(self, timeout: float, isolation: CrashIsolation) -> Operation[Settlement | None]:
        """Record that a call begins and return None, or return the settlement to apply instead of
        calling the handler.
        """
        if (row := (yield from self._lock())) is None:
            return (yield from self._dead_letter(FURTHER_COPY))
        verdict = self._policy.after(row.unfinished, timed_out=True)
        is_exhausted = isinstance(verdict, Reject)
        if self._backoff is None or is_exhausted:
            delay = self._default_delay(row, timeout, is_exhausted=is_exhausted)
        else:
            delay = _chosen_delay(row, timeout, self._backoff)
        if delay:
            return settlements.release(delay)
        if isinstance(verdict, Reject):
            return (yield from self._reject(settlements.reject(verdict.reason)))
        is_suspect = row.unfinished >= max(self._policy.limit // 2, 1)
        if is_suspect and not isolation.admits(self._message, timeout):
            return settlements.release(backoff(row.failures + row.unfinished))
        yield from self._store(row._replace(unfinished=row.unfinished + 1))
        return None

    def _default_delay(self, row: _Row, timeout: float, *, is_exhausted: bool) -> float:
        """Return the seconds by which this delivery must be postponed to keep the default pause
        between attempts, or 0 if the handler may be called now.
        """
        is_other = row.last_copy not in ("", self._copy)
        # A sender may resend a message, so several copies of it can arrive. If the last attempt
        # failed with this very copy, we requeued it with the pause as its delay. So the broker has
        # already made it wait, and we add no further wait.
        if not (is_other or row.unfinished):
            return 0
        pause = backoff(row.failures + row.unfinished)
        # A message with no attempts left is rejected after this wait. But if its last attempt was
        # made with another copy (`is_other`), that handler call may still be running, and may yet
        # succeed. So in that case the whole wait also includes the call's timeout.
        longest = pause + (timeout if is_exhausted and is_other else 0)
        left = longest - (now_ms() - row.at_ms) / 1000
        # Postpone by at most one pause at a time: the next delivery checks again. If `left` is more
        # than `longest`, the stored time lies in the future, so a clock is wrong and we don't wait.
        return min(left, pause) if 0 < left <= longest else 0

    def end(self, requested: Settlement) -> Operation[Settlement]:
        """Record a call that has ended without a commit, and return how to settle the message."""
        if (row := (yield from self._lock())) is None:
            # The sender has resent this message, and another copy of it has been rejected. So this
            # copy should become a dead letter too. But if `requested` is a release (a requeue), the
            # cause may be an outage, and an outage must never cause a dead letter. So we allow the
            # release, and reject the copy at its next delivery.
            is_released = requested.action is Disposition.RELEASE
            return requested if is_released else (yield from self._dead_letter(FURTHER_COPY))
        self.earlier_failures = row.failures
        if requested.action is Disposition.REJECT:
            return (yield from self._reject(requested))
        if requested.action is Disposition.RELEASE:
            yield from self._store(_Row(row.failures))
            return requested
        failures = row.failures + 1
        if isinstance(verdict := self._policy.after(failures, requested.delay), Reject):
            return (yield from self._reject(settlements.reject(verdict.reason)))
        if self._backoff is None:
            yield from self._store(_Row(failures))
            return settlements.release(verdict.delay)
        pause = self._backoff.pause_after(failures) if requested.delay is None else requested.delay
        yield from self._store(_Row(failures), pause)
        return settlements.release(pause)

    def forget(self) -> Operation[None]:
        """Delete the attempt counts of a message that is done. They are no longer needed, because
        the Inbox drops any later copy as a duplicate.
        """
        yield Sql(_DELETE, self._key)

    def _lock(self) -> Operation[_Row | None]:
        """Lock and return the message's row, which is created if needed. Return None if another
        copy of the message has been rejected, and this delivery is not a redrive.
        """
        yield Sql(
            "INSERT INTO ciphermq_service_attempts VALUES ($1::text, 0, 0, 0, '', $2::bigint)"
            " ON CONFLICT (message) DO UPDATE SET at_ms = ciphermq_service_attempts.at_ms",
            self._key,
            now_ms(),
        )
        (found,) = yield Sql(
            "SELECT failures, unfinished, rejected, last_copy, at_ms"
            " FROM ciphermq_service_attempts WHERE message = $1::text",
            self._key,
        )
        # An empty `last_copy` means that the row is new. We delete old rows whenever the table
        # grows, which keeps its size bounded.
        if not (row := _Row(*found)).last_copy:
            yield from prune()
        if was_dead_letter := (yield Sql(_EXISTS, self._dead_letter_key)):
            yield Sql(_DELETE, self._dead_letter_key)
        if not row.rejected:
            return row
        # The message has been rejected before. If this very copy became a dead letter then, it is
        # here again because an operator has redriven it (moved it back to its queue).
        # `was_dead_letter` shows that. CipherMQ 2.0.0b3 noted the rejected copy only in
        # `last_copy`, so we check that too.
        is_redriven = was_dead_letter or row.last_copy == self._copy
        return _Row() if is_redriven else None  # a redrive resets the counts

    def _reject(self, rejection: Settlement) -> Operation[Settlement]:
        yield from self._store(_Row(rejected=1))
        return (yield from self._dead_letter(rejection))

    def _dead_letter(self, rejection: Settlement) -> Operation[Settlement]:
        yield Sql(
            "INSERT INTO ciphermq_service_attempts VALUES ($1::text, 0, 0, 1, '', $2::bigint)",
            self._dead_letter_key,
            now_ms(),
        )
        return rejection

    def _store(self, row: _Row, pause: float = 0) -> Operation[None]:
        yield Sql(
            "UPDATE ciphermq_service_attempts SET failures = $2::int, unfinished = $3::int,"
            " rejected = $4::int, last_copy = $5::text, at_ms = $6::bigint"
            " WHERE message = $1::text",
            self._key,
            *row._replace(last_copy=self._copy, at_ms=now_ms() + int(pause * 1000)),
        )


def _chosen_delay(row: _Row, timeout: float, chosen: HandlerBackoff) -> float:
    """Return the seconds by which a delivery must be postponed to keep the pause that the handler's
    `backoff` has chosen, or 0 if the handler may be called now.
    """
    if not (row.failures or row.unfinished):
        return 0
    elapsed = (now_ms() - row.at_ms) / 1000
    # A call that fails stores in `at_ms` when the next attempt is due. An unfinished call, such as
    # one that timed out or whose process died, has stored only its start. In that case we compute
    # the pause here, and count it from that start.
    pause = chosen.pause_after(row.failures + row.unfinished) if row.unfinished else 0
    left = pause - elapsed
    # The pause is over, or it ends so far in the future that a clock must be wrong.
    if not 0 < left <= limits.MAX_REQUEUE_DELAY + limits.CLOCK_SKEW:
        return 0
    # If the last call is unfinished and has not reached its timeout, it may still be running in
    # another replica. Should it succeed there, this delivery is a duplicate that we want to ack
    # soon. So we postpone the delivery only briefly, and not by the `backoff` pause, which may take
    # hours.
    if row.unfinished and elapsed < timeout:
        return min(left, limits.NACK_BACKOFF_MAX)
    return min(left, limits.MAX_REQUEUE_DELAY)


def prune() -> Operation[None]:
    """Delete the rows that are older than `SERVICE_HISTORY`."""
    before_ms = now_ms() - SERVICE_HISTORY * 1000
    yield Sql("DELETE FROM ciphermq_service_attempts WHERE at_ms < $1::bigint", before_ms)
