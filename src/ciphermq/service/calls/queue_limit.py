"""Fetches a queue's current `max_tries`. The broker reports it only when a consumer starts, but an
operator may change it while the service runs.
"""

from __future__ import annotations

import concurrent.futures
import math
from contextlib import suppress
from typing import Final

from ciphermq._common import clock
from ciphermq.client.receiving.consuming.queue_evidence import QueueEvidence
from ciphermq.errors import UsageError
from ciphermq.service.calls.borrowed_loop import BorrowedLoop

_RECENT: Final = 1.0
"""Seconds for which `recent` reuses the broker's last answer."""


class QueueLimit:
    """Asks the broker for a queue's `max_tries`, which is needed only for messages that have
    failed.

    The methods block, so don't call them in the event loop. They return None as long as the broker
    has given no answer.
    """

    def __init__(self, queue: QueueEvidence, loop: BorrowedLoop) -> None:
        self._queue = queue
        self._loop = loop
        self._asked_at = -math.inf

    def now(self) -> int | None:
        """Ask the broker for the limit, and return it."""
        with suppress(UsageError, concurrent.futures.CancelledError):  # the service has ended
            self._loop.run(self._queue.ask_max_tries())
        self._asked_at = clock.source.monotonic()
        return self._queue.max_tries

    def recent(self) -> int | None:
        """Return the queue's `max_tries`, and ask the broker only if its last answer is no longer
        recent. A restarted broker marks a whole backlog as redelivered, which would otherwise cause
        a request for each message.
        """
        is_recent = clock.source.monotonic() - self._asked_at < _RECENT
        return self._queue.max_tries if is_recent else self.now()
