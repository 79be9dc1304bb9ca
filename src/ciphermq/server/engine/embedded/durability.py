"""The futures of callers that wait until their records are on disk.

Records become durable in order, a group at a time. So one deque holds all waiters, and a group is
confirmed by taking waiters from its front: no look-ups, no tasks.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from typing import Any

import msgspec

from ciphermq.errors import JournalFailed


class Waiter(msgspec.Struct, frozen=True):
    """A future that is completed once a record is durable."""

    lsn: int
    """The number of the journal record to wait for."""
    seq: int
    """The sequence number of the batch whose publish is waiting, or 0 for any other waiter. The
    future fails if a full disk refuses that batch.
    """
    future: asyncio.Future[Any]
    result: Any


class DurabilityWaiters:
    """All futures that wait for records to become durable, in the order of the records."""

    def __init__(self) -> None:
        self._waiting: deque[Waiter] = deque()
        self.durable = 0
        """All journal records up to this number are durable or were refused."""
        self._refused: set[int] = set()

    def __len__(self) -> int:
        return len(self._waiting)

    def wait(
        self,
        loop: asyncio.AbstractEventLoop,
        lsn: int,
        *,
        seq: int = 0,
        result: Any = None,
    ) -> asyncio.Future[Any]:
        """Return a future that gets `result` once the journal record `lsn` is durable."""
        future = loop.create_future()
        if lsn <= self.durable:
            future.set_result(result)
        else:
            waiting = self._waiting
            # The deque must stay sorted by record number, and waiters normally arrive in that
            # order. The exception is a duplicate publish, which waits for the older record of the
            # original publish. To keep the order, let such a waiter wait for the deque's newest
            # record instead.
            if waiting and waiting[-1].lsn > lsn:
                lsn = waiting[-1].lsn
            waiting.append(Waiter(lsn, seq, future, result))
        return future

    def group_durable(self, last: int) -> int:
        """Complete the futures of all records up to `last`, which are on disk or were refused.

        Returns the new value of `durable`.
        """
        self.durable = max(self.durable, last)
        if self._refused:
            # Records that a full disk has refused will never be written. Count them as durable, or
            # later waiters would wait for them for ever.
            while self.durable + 1 in self._refused:
                self.durable += 1
            self._refused = {lsn for lsn in self._refused if lsn > self.durable}
        waiting, durable = self._waiting, self.durable
        while waiting and waiting[0].lsn <= durable:
            waiter = waiting.popleft()
            if not waiter.future.done():
                waiter.future.set_result(waiter.result)
        return durable

    def group_refused(self, lsns: Collection[int], error: Callable[[], Exception]) -> int:
        """Fail the futures of the batch records `lsns`, which were not written.

        Returns the new value of `durable`.
        """
        refused = frozenset(lsns)
        self._refused |= refused
        for waiter in self._waiting:
            if waiter.seq in refused and not waiter.future.done():
                waiter.future.set_exception(error())
        return self.group_durable(self.durable)

    def fail(self, error: Callable[[], Exception]) -> None:
        """Fail all futures, because nothing will become durable any more.

        A batch's future fails with `JournalFailed`, not with a refusal. A refusal would tell the
        sender that the batch was not stored, but the next start may still find its record.
        """
        waiting, self._waiting = self._waiting, deque()
        for waiter in waiting:
            if not waiter.future.done():
                waiter.future.set_exception(JournalFailed(str(error())) if waiter.seq else error())
