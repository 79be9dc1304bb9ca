"""Makes a handler call wait until it has a slot. That wait doesn't count towards the handler's
timeout.
"""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from ciphermq.client.database import failures
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.errors import Requeue
from ciphermq.service.call_slots import CallSlots, HandlerSlots, NoConnection

_POLL: Final = 0.25
"""How often a waiting call checks whether the limit has grown or it should stop waiting, in
seconds.
"""


class Recalled(Exception):
    """A call has stopped waiting for a slot, because rebalancing passes its message to another
    consumer.
    """


class CallAdmission:
    """One handler's access to the service's slots. Threads may share this object."""

    def __init__(self, slots: CallSlots, *, uses_spare: bool) -> None:
        self.is_stopping = False
        """Whether the service is stopping, so that calls must no longer wait for a slot."""
        self.slots = slots
        self.handler = HandlerSlots(uses_spare=uses_spare)


class CallSlot:
    """The block in which a call has a slot, for `with` or `async with`.

    Entering the block raises `Requeue` if the service stops during the wait, and `Recalled` if
    another consumer is to get the message.
    """

    def __init__(self, admission: CallAdmission, call: HandlerCall) -> None:
        self._admission = admission
        self._call = call
        self._admitted: Future[None] | None = None

    def __enter__(self) -> None:
        admitted = self._admitted = self._admission.slots.enter(self._admission.handler)
        if admitted is None:
            return
        try:
            while self._must_wait(admitted):
                with suppress(TimeoutError):
                    admitted.result(_POLL)
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise

    async def __aenter__(self) -> None:
        admitted = self._admitted = self._admission.slots.enter(self._admission.handler)
        if admitted is None:
            return
        try:
            awaitable = asyncio.wrap_future(admitted)
            while self._must_wait(admitted):
                await asyncio.wait((awaitable,), timeout=_POLL)
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        slots, handler = self._admission.slots, self._admission.handler
        if isinstance(error, NoConnection) and failures.may_lack_slot(error.error):
            error.can_wait = slots.leave_refused(handler)
        else:
            slots.leave(handler, self._admitted)

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.__exit__(kind, error, trace)

    def _must_wait(self, admitted: Future[None]) -> bool:
        call = self._call
        if self._admission.is_stopping:
            raise Requeue("the service stops before the call has a connection")
        if call.is_recalled:
            raise Recalled
        self._admission.slots.admit_waiting()
        must_wait = not admitted.done()
        call.waiting_for_slot = must_wait and self._admission.handler.uses_spare
        call.restart_timeout(after=math.inf if must_wait else 0.0)
        return must_wait
