"""Holds Django's persistent connections between calls, so that any thread can close them.

Django gives each thread a connection that only this thread may close, and an idle thread would
keep its slot in the database forever. So the driver's connection is taken out after each call, and
put back before the thread's next one.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from ciphermq._common import clock
from ciphermq._common.background import restarting
from ciphermq.client.database import shortage
from ciphermq.service.call_slots import CallSlots
from ciphermq.service.orm.sources import DjangoSource


class IdleDjangoConnections:
    """Threads may share it: a connection belongs to whoever has popped it."""

    def __init__(
        self, source: DjangoSource, slots: CallSlots, logins: shortage.ConnectionShortage
    ) -> None:
        self._logins = logins
        self._source = source
        self._slots = slots
        self._idle: dict[object, tuple[Any, float]] = {}
        """For each of Django's connections, the driver's, and since when that is idle."""
        self._process = 0
        """The process in which the service runs. A forked child must not close its connections."""

    @contextmanager
    def holding(self) -> Iterator[None]:
        """The block of a service's run, in its event loop."""
        self._process = os.getpid()
        expiring = asyncio.create_task(restarting(self._expire), name="ciphermq pool")
        try:
            yield
        finally:
            expiring.cancel()
            self.release()
            self._process = 0

    @contextmanager
    def in_call(self) -> Iterator[None]:
        """The block in which this thread uses its connection."""
        db = self._source.connection()
        if (idle := self._idle.pop(db, None)) is not None:
            if db.connection is None:
                db.connection = idle[0]
                with suppress(Exception):  # the call then fails to begin
                    db.close_if_unusable_or_obsolete()
            else:
                idle[0].close()
        try:
            yield
        finally:
            with suppress(Exception):  # the call's outcome stands
                self._put_away(db)

    def release(self, age: float = 0.0) -> bool:
        """Close the connections that have been idle for `age`. Returns whether there were any."""
        if self._process != os.getpid():
            return False
        latest = clock.source.monotonic() - age
        old = [db for db, (_, since) in self._idle.copy().items() if since <= latest]
        for db in old:
            if (idle := self._idle.pop(db, None)) is not None:
                idle[0].close()
        return bool(old)

    def _put_away(self, db: Any) -> None:
        if db.connection is None or db.in_atomic_block:
            return
        is_persistent = db.settings_dict["CONN_MAX_AGE"] != 0
        # While calls are limited, the next one may run in another thread.
        if is_persistent and self._process and self._slots.limit == math.inf:
            self._idle[db] = (db.connection, clock.source.monotonic())
            db.connection = None
        else:
            db.close()

    async def _expire(self) -> None:
        while True:
            await asyncio.sleep(shortage.SERVICE_IDLE_CONNECTION / 6)
            self.release(shortage.SERVICE_IDLE_CONNECTION)
            self._logins.release_for_queued_login()
