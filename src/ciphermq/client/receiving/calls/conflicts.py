"""Retries a message whose transaction has met a serialisation failure or a deadlock.

PostgreSQL asks for such a transaction to be repeated, and the message is not at fault. So the retry
comes soon, and is no delivery attempt. It has jitter, or the same transactions would meet again.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from typing import Final

from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.messages import Message, identity_of
from ciphermq.client.receiving.settlements import Settlement

CONFLICT_RETRIES: Final = 50  # limit
"""Serialisation failures and deadlocks of one message that a process retries without counting a
delivery attempt. Later ones count, so that a handler that always conflicts ends its message."""

CONFLICT_DELAY_INITIAL: Final = 0.01  # limit
"""The longest delay after a message's first such conflict. Each further one doubles it."""

CONFLICT_DELAY_MAX: Final = 1.0  # limit
"""The longest delay after any such conflict."""

_REMEMBERED: Final = 16_384
"""Messages whose conflicts are counted. The one that has had none for longest is forgotten."""


class ConflictRetries:
    """Counts conflicts by message. Threads may share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._backoffs: dict[Hashable, Backoff] = {}

    def retry(self, message: Message) -> Settlement | None:
        """Count a conflict, and return the release. None: it counts as any other failure."""
        key, new = identity_of(message), Backoff(CONFLICT_DELAY_INITIAL, CONFLICT_DELAY_MAX)
        with self._lock:
            backoff = self._backoffs[key] = self._backoffs.pop(key, new)
            if len(self._backoffs) > _REMEMBERED:
                del self._backoffs[next(iter(self._backoffs))]
            if backoff.attempts >= CONFLICT_RETRIES:
                return None
            return settlements.release(backoff.next())
