"""How many calls of all handlers may run at a time, given the connections that they can get.

There is no limit until a login is refused. The limit then falls to one less than the calls that are
running, so that a connection stays free for other work. Later it grows, faster each second, until
the next refusal: only a login shows whether the database has capacity again.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from ciphermq._common import clock, threads
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.messages import Message

SERVICE_FEWER_CALLS: Final = 5.0  # limit
"""How long a service runs fewer calls after PostgreSQL has refused a connection, before it tries
more again."""

_DOUBLINGS: Final = 20
"""Steps of growth after which the limit is above any `concurrency`."""

_log = get_logger("client")


class NoConnection(Exception):
    """A call has got no connection, which is never its message's fault."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


class CallSlots:
    """Admits calls in the order of their arrival. Threads and tasks may share it."""

    def __init__(self) -> None:
        self.pool_size: Callable[[], float] = lambda: math.inf
        """The most connections that the application's pool lends."""
        self._lock = threading.Lock()
        self._running = 0
        self._waiting: deque[Future[None]] = deque()
        self._lowered_to = math.inf
        self._grows_at = -math.inf
        self._beginnings: dict[tuple[object, int], float] = {}

    @property
    def limit(self) -> float:
        """The most calls for which the database is thought to have connections."""
        if (age := clock.source.monotonic() - self._grows_at) > _DOUBLINGS:
            return math.inf
        return self._lowered_to + (0 if age < 0 else 1 << int(age))

    def lower(self) -> bool:
        """A login was refused. Returns False, since no slot is free until a call ends."""
        with self._lock:
            self._lower()
        return False

    def enter(self) -> Future[None] | None:
        """Take a slot, or return a future that is done once the caller has one."""
        with self._lock:
            if not self._waiting and self._has_slot():
                self._running += 1
                return None
            admission: Future[None] = threads.Future()
            self._waiting.append(admission)
            return admission

    def leave(self, admission: Future[None] | None) -> None:
        """Undo the `enter` that has returned `admission`."""
        with self._lock:
            if admission is None or admission.done():
                self._running -= 1
            else:
                self._waiting.remove(admission)
            self._admit()

    def leave_refused(self) -> bool:
        """Free the slot of a call whose login was refused. Returns whether other calls run, whose
        connections it can wait for."""
        with self._lock:
            self._running -= 1
            has_others = self._running > 0
            self._lower()
            self._admit()
            return has_others

    def admit_waiting(self) -> None:
        """Use the slots that the limit's growth has added."""
        with self._lock:
            self._admit()

    def _has_slot(self) -> bool:
        return self._running < min(self.limit, self.pool_size())

    def _admit(self) -> None:
        while self._waiting and self._has_slot():
            self._running += 1
            self._waiting.popleft().set_result(None)

    def _lower(self) -> None:
        if (limit := self.limit) == math.inf and self._running:
            _log.warning("the service gets no further connection, so it runs fewer calls at a time")
        self._lowered_to = min(limit, max(self._running - 1, 1))
        self._grows_at = clock.source.monotonic() + SERVICE_FEWER_CALLS

    # --- waiting is no part of a call's time ----------------------------------------------------

    def begin(self, message: Message, *, after: float = 0.0) -> None:
        """Count the time of the message's call from now, or from `after` more seconds."""
        self._beginnings[message.settling, message.index] = clock.source.monotonic() + after

    def beginning(self, message: Message) -> float:
        """See `Settler.beginning`."""
        return self._beginnings.get((message.settling, message.index), -math.inf)

    def forget(self, message: Message) -> None:
        """The message's call has ended."""
        self._beginnings.pop((message.settling, message.index), None)
