"""Retries a message whose transaction has met a serialisation failure or a deadlock.

PostgreSQL asks for such a transaction to be repeated, and the message is not at fault. So the retry
comes soon, and counts as no delivery attempt. Its delay has jitter, or the same transactions would
collide again.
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
"""How many serialisation failures and deadlocks of one message a process retries without counting a
delivery attempt. Later ones count, so that a message that always conflicts is finally rejected.
"""

CONFLICT_DELAY_INITIAL: Final = 0.01  # limit
"""The longest delay after a message's first serialisation failure or deadlock. Each further one
doubles the delay.
"""

CONFLICT_DELAY_MAX: Final = 1.0  # limit
"""The longest delay after any serialisation failure or deadlock."""

_REMEMBERED: Final = 16_384
"""For how many messages we remember the number of transaction conflicts (serialisation failures and
deadlocks). Above this limit, the message whose last conflict is oldest is forgotten.
"""


class ConflictRetries:
    """Counts each message's serialisation failures and deadlocks. Threads may share this object."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._backoffs: dict[Hashable, Backoff] = {}

    def retry(self, message: Message) -> Settlement | None:
        """Count a serialisation failure or deadlock, and return the settlement that retries the
        message. Return None if the message has had too many conflicts, so that this one counts as
        an ordinary failure.
        """
        key, new = identity_of(message), Backoff(CONFLICT_DELAY_INITIAL, CONFLICT_DELAY_MAX)
        with self._lock:
            backoff = self._backoffs[key] = self._backoffs.pop(key, new)
            if len(self._backoffs) > _REMEMBERED:
                del self._backoffs[next(iter(self._backoffs))]
            if backoff.attempts >= CONFLICT_RETRIES:
                return None
            return settlements.release(backoff.next())
