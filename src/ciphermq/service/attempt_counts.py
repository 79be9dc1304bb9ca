"""A failing message's row in the service's database, which makes it end as one dead letter.

The broker can't count its attempts: the sender sends copies of it while it is retried, and each
copy would have a count and a dead letter of its own. A process can't either, since the message may
end it, and replicas take turns. A message that succeeds at its first delivery gets no row.
"""

from __future__ import annotations

import threading
from typing import Final, NamedTuple

from ciphermq._common import clock, limits
from ciphermq._common.clock import now_ms
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.receiving.messages import Message
from ciphermq.service.settlements import Disposition, Settlement

SERVICE_HISTORY: Final = 30 * limits.DAY  # limit
"""How long a service remembers a message's failures and its rejection. A later copy is handled
anew."""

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
"""The same in SQLite and in PostgreSQL."""


class _Row(NamedTuple):
    failures: int = 0
    """Calls that have raised."""
    unfinished: int = 0
    """Consecutive calls that have timed out, have ended with their process, or are running."""
    rejected: int = 0
    last_copy: str = ""
    """The batch that had the last call, or that is the dead letter."""
    at_ms: int = 0


class CrashIsolation:
    """Lets a process run only one of the messages that have often been in a crash.

    Otherwise a slow message would be retried beside the poison message each time, and be rejected
    with it. The broker isolates them only within one queue. Threads may share this.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: Message | None = None
        self._until = 0.0

    def admits(self, message: Message, timeout: float) -> bool:
        """Whether this message may run now. If so, no other may until it is settled, or until its
        timeout: a receiver that fails leaves its messages unsettled."""
        with self._lock:
            now = clock.source.monotonic()
            if self._running is None or self._running.settled or now > self._until:
                self._running, self._until = message, now + timeout
            return self._running is message


class MessageHistory:
    """The operations on the row of one delivered copy. Each needs a transaction of its own."""

    def __init__(self, queue: str, message: Message) -> None:
        origin = message.origin
        self._message = message
        self._key = f"{queue} {message.sender} {message.id} {origin.digest[:8].hex()}"
        self._copy = (origin.carrier or origin).batch_id.hex()
        self._max_tries = origin.max_tries or limits.MAX_TRIES

    def exists(self) -> Operation[bool]:
        """Whether the message has a row. This only reads."""
        find = "SELECT 1 FROM ciphermq_service_attempts WHERE message = $1::text"
        return bool((yield Sql(find, self._key)))

    def begin(self, timeout: float, isolation: CrashIsolation) -> Operation[Settlement | None]:
        """Record that a call begins, or return what to do instead."""
        if (row := (yield from self._lock())) is None:
            return Settlement(Disposition.DISCARD)
        exhausted = row.unfinished >= self._max_tries
        is_other = row.last_copy not in ("", self._copy)
        pause = _backoff(row.failures + row.unfinished)
        if is_other or row.unfinished:  # this delivery has had no back-off
            # The other copy's last call may still succeed.
            longest = pause + (timeout if exhausted and is_other else 0)
            left = longest - (now_ms() - row.at_ms) / 1000
            if 0 < left <= longest:  # more: a clock is wrong
                return Settlement(Disposition.RELEASE, min(left, pause))
        if exhausted:
            return (yield from self._reject(Settlement(Disposition.REJECT, reason="timeout")))
        is_suspect = row.unfinished >= max(self._max_tries // 2, 1)
        if is_suspect and not isolation.admits(self._message, timeout):
            return Settlement(Disposition.RELEASE, pause)
        yield from self._store(row._replace(unfinished=row.unfinished + 1))
        return None

    def end(self, wish: Settlement) -> Operation[Settlement]:
        """Record a call that has ended without a commit, and return what to do."""
        if (row := (yield from self._lock())) is None:
            return Settlement(Disposition.DISCARD)
        if wish.action is Disposition.REJECT:
            return (yield from self._reject(wish))
        failures = row.failures + (wish.action is Disposition.NACK)
        if failures >= self._max_tries and wish.action is Disposition.NACK:
            return (yield from self._reject(Settlement(Disposition.REJECT, reason="tries")))
        yield from self._store(_Row(failures))
        return Settlement(
            Disposition.RELEASE, _backoff(failures) if wish.delay is None else wish.delay
        )

    def forget(self) -> Operation[None]:
        """The message is done, so the Inbox filters its copies."""
        yield Sql("DELETE FROM ciphermq_service_attempts WHERE message = $1::text", self._key)

    def _lock(self) -> Operation[_Row | None]:
        """The row; None if another copy is a dead letter."""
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
        if not (row := _Row(*found)).last_copy:  # the table grows only here
            yield from prune()
        if not row.rejected:
            return row
        return _Row() if row.last_copy == self._copy else None  # a redrive gives all attempts again

    def _reject(self, rejection: Settlement) -> Operation[Settlement]:
        yield from self._store(_Row(rejected=1))
        return rejection

    def _store(self, row: _Row) -> Operation[None]:
        yield Sql(
            "UPDATE ciphermq_service_attempts SET failures = $2::int, unfinished = $3::int,"
            " rejected = $4::int, last_copy = $5::text, at_ms = $6::bigint"
            " WHERE message = $1::text",
            self._key,
            *row._replace(last_copy=self._copy, at_ms=now_ms()),
        )


def prune() -> Operation[None]:
    """Delete the rows that are too old."""
    before_ms = now_ms() - SERVICE_HISTORY * 1000
    yield Sql("DELETE FROM ciphermq_service_attempts WHERE at_ms < $1::bigint", before_ms)


def _backoff(attempts: int) -> float:
    delay: float = limits.NACK_BACKOFF_INITIAL * 2 ** min(attempts - 1, 30)
    return min(delay, limits.NACK_BACKOFF_MAX)
