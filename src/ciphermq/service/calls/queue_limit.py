"""A queue's present `max_tries`. The broker names it only when a consumer starts, and an operator
may change it while the service runs."""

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
"""Seconds for which an answer counts as recent."""


class QueueLimit:
    """Asks the broker only for messages that have failed. Its methods block, so any thread but the
    event loop's may call them. They return None while the broker has given no answer."""

    def __init__(self, queue: QueueEvidence, loop: BorrowedLoop) -> None:
        self._queue = queue
        self._loop = loop
        self._asked_at = -math.inf

    def now(self) -> int | None:
        """Ask the broker."""
        with suppress(UsageError, concurrent.futures.CancelledError):  # the service has ended
            self._loop.run(self._queue.ask_max_tries())
        self._asked_at = clock.source.monotonic()
        return self._queue.max_tries

    def recent(self) -> int | None:
        """Ask, unless that was just done: a restarted broker calls a whole backlog redelivered."""
        is_recent = clock.source.monotonic() - self._asked_at < _RECENT
        return self._queue.max_tries if is_recent else self.now()
