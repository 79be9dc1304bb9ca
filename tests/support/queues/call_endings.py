"""Each way in which a handler's call can end, and a check that its local variables are freed.

An error's traceback keeps the handler's variables alive. If the error is in a reference cycle, they
stay until a full garbage collection, which an idle worker may not make for hours.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ciphermq import Message, Requeue
from support.waiting import scaled, until, until_async

ENDINGS: Final = (
    *("return", "raise", "raise from", "requeue", "reject", "reject and raise", "cancelled"),
    *("timeout", "raise after timeout"),
)
CALL_TIMEOUT: Final = 0.2
"""The handler's timeout. If a busy machine lets another call outlast it, that does no harm."""


class _Local:
    """Stands for a large value in a handler's variable."""

    task: object = None


class Calls:
    """Ends the first `repeats` calls for each payload in the way that the payload names."""

    def __init__(self, *, is_async: bool, repeats: int = 1) -> None:
        self.counts: Counter[str] = Counter()
        self._is_async = is_async
        self._repeats = repeats
        self._locals: weakref.WeakKeyDictionary[_Local, str] = weakref.WeakKeyDictionary()

    async def handle(self, ending: str, message: Message) -> None:
        """Make one call. For a plain handler, this coroutine never waits for an event loop."""
        self.counts[ending] += 1
        if self.counts[ending] > self._repeats:
            return
        local = _Local()
        self._locals[local] = ending
        if self._is_async:
            # Many objects refer to their task: a `TaskGroup`, a timeout, a transaction's `db`.
            local.task = asyncio.current_task()
            await asyncio.sleep(0)
        if "reject" in ending:
            message.reject()
        if ending == "timeout":
            await self._outlast_timeout(message)
        elif ending == "raise after timeout":
            with suppress(asyncio.CancelledError):
                await self._outlast_timeout(message)
        if ending == "raise from":
            try:
                raise KeyError(ending)
            except KeyError as error:
                raise ValueError(ending) from error
        if "raise" in ending:
            raise ValueError(ending)
        if ending == "requeue":
            raise Requeue(ending)
        if ending == "cancelled" and self._is_async:
            raise asyncio.CancelledError

    async def _outlast_timeout(self, message: Message) -> None:
        if self._is_async:
            await asyncio.Event().wait()
        else:
            until(lambda: message.settling.timed_out & message.bits)

    async def check_freed(self) -> None:
        """Assert that each ending has happened, and that no call's variables are alive."""
        assert set(self.counts) == set(ENDINGS)
        # A thread may still be leaving a call whose message is settled.
        with suppress(AssertionError):
            await until_async(lambda: not self._locals, seconds=scaled(30))
        alive = list(self._locals.values())
        assert not alive, f"the variables of these calls are alive: {alive}"


@contextmanager
def without_collection() -> Iterator[None]:
    """Switch off the garbage collector and the log.

    pytest's log handlers keep each error. Besides, logging an error removes the variables from its
    traceback, which would hide most cycles.
    """
    # A service on SQLite collects garbage by itself if it suspects a leaked lock.
    collect, gc.collect = gc.collect, lambda *_: 0
    gc.disable()
    logging.disable()
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
        gc.enable()
        gc.collect = collect
