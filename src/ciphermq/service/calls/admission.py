"""Makes a handler's call once it has a slot, and decides what follows if it gets no connection.

While other calls have connections, the call waits for one of theirs. Otherwise the database is out,
and a new login decides between a pause and the service's end.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

from ciphermq._common.threads import in_thread
from ciphermq.client.database import failures
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement
from ciphermq.errors import Requeue
from ciphermq.service.call_slots import NoConnection
from ciphermq.service.calls.handler_calls import CallSource, HandlerCaller
from ciphermq.service.database import ServiceDatabase

_POLL: Final = 0.25
"""Seconds between a waiting call's checks whether the limit has grown, or the service stops."""


class CallAdmission:
    """Stands between a receiver and one handler's `HandlerCaller`. Threads may share it."""

    def __init__(self, caller: HandlerCaller, database: ServiceDatabase) -> None:
        self.is_stopping = False
        self._caller = caller
        self._database = database
        self._slots = database.call_slots

    def call(self, source: CallSource, message: Message) -> Settlement:
        """See `HandlerCaller.call`."""
        try:
            try:
                return self._call_in_slot(source, message)
            except (NoConnection, Requeue) as error:
                outage = error
            self._pause_or_end(message, outage)
        finally:
            self._slots.forget(message)

    async def call_async(self, source: CallSource, message: Message) -> Settlement:
        """See `HandlerCaller.call_async`."""
        try:
            try:
                return await self._call_in_slot_async(source, message)
            except (NoConnection, Requeue) as error:
                outage = error
            return await in_thread(self._pause_or_end, message, outage)
        finally:
            self._slots.forget(message)

    def _call_in_slot(self, source: CallSource, message: Message) -> Settlement:
        while True:
            with self._slot(message) as admission:
                while admission is not None and self._waits(message, admission):
                    with suppress(TimeoutError):
                        admission.result(_POLL)
                return self._caller.call(source, message)

    async def _call_in_slot_async(self, source: CallSource, message: Message) -> Settlement:
        while True:
            with self._slot(message) as admission:
                if admission is not None:
                    admitted = asyncio.wrap_future(admission)
                    while self._waits(message, admission):
                        await asyncio.wait((admitted,), timeout=_POLL)
                return await self._caller.call_async(source, message)

    @contextmanager
    def _slot(self, message: Message) -> Iterator[Future[None] | None]:
        """Suppresses the `NoConnection` of a call that is to be repeated."""
        admission = self._slots.enter()
        is_refused = False
        try:
            yield admission
        except NoConnection as failure:
            is_refused = failures.may_lack_slot(failure.error)
            has_others = is_refused and self._slots.leave_refused()
            if not has_others or message.settling.timed_out & message.bits:
                raise
        finally:
            if not is_refused:
                self._slots.leave(admission)

    def _waits(self, message: Message, admission: Future[None]) -> bool:
        if self.is_stopping:
            raise Requeue("the service stops before the call has a connection")
        self._slots.admit_waiting()
        waits = not admission.done()
        self._slots.begin(message, after=math.inf if waits else 0.0)
        return waits

    def _pause_or_end(self, message: Message, outage: NoConnection | Requeue) -> NoReturn:
        """Not called in an `except` block: an error with an outage as its context counts as one."""
        refusal = outage.error if isinstance(outage, NoConnection) else None
        if (refusal is not None or self._caller.database_failed) and not self.is_stopping:
            self._slots.begin(message, after=math.inf)
            with self._caller.asking_database(message):
                self._database.check_login(refusal)
        if refusal is not None:
            raise Requeue(f"no connection to the database: {failures.reason(refusal)}") from refusal
        raise outage
