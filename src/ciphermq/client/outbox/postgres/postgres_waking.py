"""Lets an idle relay *sleep*: wait for PostgreSQL's NOTIFY instead of polling for new messages.

PostgreSQL commits transactions that use NOTIFY one at a time, which is slow. So senders notify only
while the relay sleeps. Each Outbox has an advisory lock, which the relay holds during its sleep, so
that senders can tell. Both sides only try to take the lock, and never wait for it::

    a sender    tries for the lock, shared, until its transaction ends. If refused, it notifies
    the relay   listens, tries for the lock exclusively, looks once more, and sleeps.
                If refused, it polls. It releases the lock at the first notification

No commit is missed. A transaction that got the lock has ended before the relay gets the lock, so
the relay's last query sees that transaction's rows. Every other transaction notifies.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from ciphermq._common import clock
from ciphermq.client.outbox import polling
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import Operation, Sql

OUTBOX_FROZEN_SESSION: Final = 15.0  # limit
"""If a relay freezes while it sleeps, PostgreSQL 14 or later ends its session after this long.
Until then the relay holds its lock, so every commit of a message must notify.
"""

_OUTBOX: Final = "'ciphermq_outbox_waiting'::regclass::oid"
"""Identifies this Outbox in channel names and locks. Those are shared by the whole database, which
may have an Outbox in each schema.
"""

CHANNEL: Final = f"'ciphermq_outbox_' || {_OUTBOX}"

_LOCK: Final = f"{int.from_bytes(b'CMQw')}, {_OUTBOX}::int"

_QUEUE_HAS_SPACE: Final = "pg_notification_queue_usage() < 0.25"
"""The SQL condition that PostgreSQL's notification queue has space. A listener that doesn't read
lets that queue grow, and a full queue makes each notifying commit fail.
"""

_CAN_WAIT: Final = "current_setting('lock_timeout')::interval NOT BETWEEN '1ms' AND '999ms'"
"""The SQL condition that a sender's session may use NOTIFY, given its `lock_timeout`. A commit that
notifies waits for other such commits, and fails if that takes longer than `lock_timeout`. So a
session with a timeout below one second doesn't notify, which delays its messages by up to a second.
A longer timeout expires only if commits hang, which is too rare to justify that delay.
"""

_WAKE: Final = (
    f"CASE WHEN pg_try_advisory_xact_lock_shared({_LOCK}) THEN NULL"
    f" WHEN {_CAN_WAIT} AND {_QUEUE_HAS_SPACE} THEN pg_notify({CHANNEL}, '')::text END"
)

_HAS_RIGHTS: Final = " AND ".join(
    f"has_function_privilege('{function}', 'EXECUTE')"
    for function in (
        "pg_try_advisory_xact_lock_shared(int, int)",
        "pg_try_advisory_lock(int, int)",
        "pg_advisory_unlock_all()",
        "pg_notification_queue_usage()",
        "pg_notify(text, text)",
    )
)
"""The SQL condition that this role may call the functions that are needed to wake a relay. A
hardened database revokes these rights, and a statement needs them even for a branch that is not
taken.
"""

_IS_LISTENING: Final = f"{CHANNEL} IN (SELECT pg_listening_channels())"
"""The SQL condition that this session listens for notifications. It is checked in the statement
itself, because the connection can be replaced between any two statements.
"""

_SET_UP: Final = (
    "SELECT set_config(name, $1::text, false)"  # noqa: S608
    # Set both timeouts that end a frozen relay's session. `idle_session_timeout` doesn't apply
    # while the server is blocked sending notifications to the relay, but `tcp_user_timeout` does.
    " FROM unnest(ARRAY['idle_session_timeout', 'tcp_user_timeout']) AS name"
    f" WHERE current_setting(name, true) IS NOT NULL AND {_IS_LISTENING} AND {_HAS_RIGHTS}"
    # If two-phase commit is enabled, the relay must poll. Waiting for notifications would make
    # senders use NOTIFY, and PostgreSQL refuses PREPARE TRANSACTION after a NOTIFY.
    " AND current_setting('max_prepared_transactions') = '0'"
    # The relay must also poll if its session has a `lock_timeout`. Senders probably have the same
    # setting, and a sender with a short `lock_timeout` doesn't notify: see `_CAN_WAIT`.
    " AND current_setting('lock_timeout') = '0'"
)
"""The query that prepares a relay's session to wait for notifications, by setting its timeouts. The
query returns no row if the relay must poll on this connection instead.
"""


class RelayWaker:
    """Lets a sender's commit wake a sleeping relay. Threads may share this object."""

    def __init__(self) -> None:
        self._expression = ""

    def expression(self) -> Operation[str]:
        """Return an SQL expression that makes its transaction's commit wake the relay.

        The first call checks this role's rights with a query.
        """
        if not self._expression:
            ((has_rights,),) = yield Sql(f"SELECT {_HAS_RIGHTS}")
            self._expression = _WAKE if has_rights else "NULL"
        return self._expression


class SleepLock:
    """The advisory lock that a relay holds while it sleeps, to tell senders to notify it.

    Its state changes only in the connection's thread.
    """

    def __init__(self, connection: OwnConnection) -> None:
        self.is_held = False
        self._connection = connection
        self._wake: Callable[[], None] = lambda: None
        self._is_allowed: bool | None = None
        """Whether the connection's settings and rights let the relay wait for a NOTIFY instead of
        polling. It is None until the query `_SET_UP` has checked that on the current connection.
        """
        self._retry_at = -math.inf
        self._backoff = polling.OUTBOX_BUSY_POLL

    def listen(self, channel: str, wake: Callable[[], None]) -> None:
        """Call `wake` for each notification, and when the lock is lost."""
        self._wake = wake
        self._connection.listen(channel, self._notified, self._disconnected)

    async def acquire(self, has_rows: str) -> bool:
        """Try to take the lock, and return whether it is held.

        The lock is not taken if the SQL condition `has_rows` holds, because the relay then has
        work.
        """
        is_possible = self._connection.is_listening and self._is_allowed is not False
        if is_possible and not self.is_held and clock.source.monotonic() >= self._retry_at:
            await self._connection.read_async(self._acquire(has_rows))
        return self.is_held

    def release(self) -> Operation[None]:
        """Release the lock, if it is held."""
        if self.is_held:
            self.is_held = False
            yield from _unlock()

    def _acquire(self, has_rows: str) -> Operation[None]:
        if self._is_allowed is None:
            allowed = yield Sql(_SET_UP, str(round(OUTBOX_FROZEN_SESSION * 1000)))
            if self._connection.is_listening:
                self._is_allowed = bool(allowed)
        if not self._is_allowed:
            return
        # The lock tells senders to notify the relay. Don't take it while the Outbox has rows that
        # can't be sent yet: the relay must keep polling for those rows, so notifications would gain
        # nothing.
        ((self.is_held,),) = yield Sql(
            f"SELECT CASE WHEN {_IS_LISTENING} AND {_QUEUE_HAS_SPACE} AND NOT ({has_rows})"
            f" THEN pg_try_advisory_lock({_LOCK}) ELSE false END"
        )
        if not self.is_held:
            self._retry_at = clock.source.monotonic() + self._backoff
            self._backoff = min(2 * self._backoff, polling.OUTBOX_SLEEP)
            return
        self._backoff = polling.OUTBOX_BUSY_POLL
        # A sender may have committed a row, without notifying, after the previous statement took
        # its snapshot and before that statement got the lock. So check for rows once more.
        if (yield Sql(f"SELECT WHERE {has_rows}")):
            self._notified()

    def _notified(self) -> None:
        # Release the lock here, in the connection's thread. The relay's event loop could do it too
        # late, because the application may be blocking that loop.
        if self.is_held:
            self.is_held = False
            self._connection.read_soon(_unlock())
        self._wake()

    def _disconnected(self) -> None:
        self._is_allowed = None
        if self.is_held:
            self.is_held = False
            self._wake()


def _unlock() -> Operation[None]:
    yield Sql("SELECT pg_advisory_unlock_all()")
