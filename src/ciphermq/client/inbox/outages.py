"""Distinguishes an outage of the Inbox's PostgreSQL from a message whose handler fails.

The error's class is not enough: a pool raises its own errors for a database that is down, and a
healthy database closes the connection of a handler that is too slow. So this module probes the
database.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common import clock
from ciphermq.database import failures
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.errors import CipherMQError, InboxError

_RECOVERY: Final = 60.0
"""For how many seconds after a database outage the application's connection pool may still have
dead connections, or none at all.
"""

_MOST_BLAMED_ON_OUTAGE: Final = 3
"""When a handler fails just after a database outage, we blame the outage, even if the database
answers again, and count no delivery attempt. This is how often we do so for one message.

A slow handler can make the database close both the handler's and the Inbox's idle connection, which
looks like an outage. Without this limit, its message would be retried forever, and would never
become a dead letter.
"""

_DISK_FULL: Final = "53100"
_USE_DISK: Final = (
    "CREATE TEMPORARY TABLE ciphermq_probe ON COMMIT DROP AS"
    " SELECT repeat('x', 1000) FROM generate_series(1, 1000)"
)
"""A statement that tests for a full disk by briefly using a megabyte. A plain query can't test
that, because a server with a full disk still answers queries. The Inbox's role needs the privilege
``TEMPORARY`` for this statement.
"""

_REMEMBERED: Final = 4096
_BEFORE_BLOCK: Final = "_ciphermq_before_block"


def mark_as_before_block(error: InboxError) -> None:
    """Mark a temporary error as raised before the application's own code ran in the transaction.

    The message can't have caused such an error, so `OutageProbe` treats it as an outage.
    """
    setattr(error, _BEFORE_BLOCK, error.temporary)


@contextmanager
def before_block() -> Iterator[None]:
    """Call `mark_as_before_block` for any `InboxError` that is raised inside this context."""
    try:
        yield
    except InboxError as error:
        mark_as_before_block(error)
        raise


class OutageProbe:
    """Tests whether the database is down, on the Inbox's own connection. Any thread may use it."""

    def __init__(self, own: OwnConnection) -> None:
        self._own = own
        self._lock = threading.Lock()
        self._blamed: dict[str, int] = {}

    def is_outage(self, error: BaseException, message_id: str) -> bool:
        """Return whether `error` is due to a database outage. See `RemoteInbox.is_outage`."""
        errors = failures.causes(error)
        if any(getattr(each, _BEFORE_BLOCK, False) for each in errors):
            return True
        disconnected = any(map(failures.is_lost, errors))
        full = any(map(failures.is_full, errors))
        try:
            # A server that is shutting down, or has reached its connection limit, may still serve
            # existing connections. So test a new connection after such errors.
            self._own.probe(anew=disconnected or full)
            if _DISK_FULL in map(failures.sqlstate, errors):
                self._own.run(query(_USE_DISK))
        except CipherMQError as answer:
            # A failed probe proves nothing if our login is refused, or if our address has never
            # worked and may be wrong. The handler's error is then the only evidence.
            down = isinstance(answer, InboxError) and answer.temporary and self._own.has_connected
            return down or failures.is_database_failure(error)
        if full:
            # The handler's error says that the connection limit was reached or the disk was full.
            # The probe has succeeded, but a connection or disk space may have become free just
            # before it.
            return self._blame_outage(message_id)
        recovering = clock.source.monotonic() - self._own.interrupted_at < _RECOVERY
        return (
            recovering
            and any(map(failures.is_temporary, errors))
            and self._blame_outage(message_id)
        )

    def _blame_outage(self, message_id: str) -> bool:
        with self._lock:
            count = self._blamed[message_id] = self._blamed.pop(message_id, 0) + 1
            if len(self._blamed) > _REMEMBERED:
                del self._blamed[next(iter(self._blamed))]
        return count <= _MOST_BLAMED_ON_OUTAGE
