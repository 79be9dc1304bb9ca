"""Tells an outage of the Inbox's PostgreSQL from a message whose handler fails.

An error's class can't: a pool raises its own errors for a database that is down, and a healthy
database ends the connection of a handler that is too slow. So the database is asked.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common import clock
from ciphermq.client.database import failures
from ciphermq.client.database.connection import OwnConnection
from ciphermq.client.database.operations import query
from ciphermq.errors import CipherMQError, InboxError

_RECOVERY: Final = 60.0
"""Seconds after an interruption in which a pool may still have dead connections, or none."""

_EXCUSED: Final = 3
"""Failures of one message that an interruption excuses while the database answers. Without a bound,
a message that outlasts an idle timeout of both connections would never become a dead letter."""

_DISK_FULL: Final = "53100"
_USE_DISK: Final = (
    "CREATE TEMPORARY TABLE ciphermq_probe ON COMMIT DROP AS"
    " SELECT repeat('x', 1000) FROM generate_series(1, 1000)"
)
"""Takes a megabyte for a moment. A server with a full disk still answers queries."""

_REMEMBERED: Final = 4096
_BEFORE_BLOCK: Final = "_ciphermq_before_block"


def mark_as_before_block(error: InboxError) -> None:
    """Mark an error of a transaction's start, which the message's effect can't have caused."""
    setattr(error, _BEFORE_BLOCK, error.temporary)


@contextmanager
def before_block() -> Iterator[None]:
    """Call `mark_as_before_block` for an error of this block."""
    try:
        yield
    except InboxError as error:
        mark_as_before_block(error)
        raise


class OutageProbe:
    """Asks on an Inbox's own connection. Any thread may call it."""

    def __init__(self, own: OwnConnection) -> None:
        self._own = own
        self._lock = threading.Lock()
        self._excused: dict[str, int] = {}

    def is_outage(self, error: BaseException, message_id: str) -> bool:
        """See `RemoteInbox.is_outage`."""
        errors = failures.causes(error)
        if any(getattr(each, _BEFORE_BLOCK, False) for each in errors):
            return True
        disconnected = any(map(failures.is_lost, errors))
        full = any(map(failures.is_full, errors))
        try:
            # A server that is shutting down, or has no free slot, only refuses new connections.
            self._own.probe(anew=disconnected or full)
            if _DISK_FULL in map(failures.sqlstate, errors):
                self._own.run(query(_USE_DISK))
        except CipherMQError as answer:
            # If our own login is refused, or our address has never worked and may be wrong, the
            # handler's error is the only evidence.
            down = isinstance(answer, InboxError) and answer.temporary and self._own.has_connected
            return down or failures.is_database_failure(error)
        if full:  # a slot or some space may have become free since
            return self._excuses(message_id)
        recovering = clock.source.monotonic() - self._own.interrupted_at < _RECOVERY
        return recovering and any(map(failures.is_temporary, errors)) and self._excuses(message_id)

    def _excuses(self, message_id: str) -> bool:
        with self._lock:
            count = self._excused[message_id] = self._excused.pop(message_id, 0) + 1
            if len(self._excused) > _REMEMBERED:
                del self._excused[next(iter(self._excused))]
        return count <= _EXCUSED
