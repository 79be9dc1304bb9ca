"""Decides whether a further copy of a rejected message is surplus.

After a rejection the sender stops resending. If the message's dead letter was purged, or lost in a
restore, a further copy may be the last one. So a copy is discarded only once the service has read
that dead letter at the broker. A hostile broker gains nothing by showing a dead letter and then
dropping it, because it could drop a second dead letter just as well.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
from typing import Final

from ciphermq._common import clock
from ciphermq.client.client import Client
from ciphermq.client.dead_letters import may_read
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement
from ciphermq.errors import CipherMQError, NotFound
from ciphermq.protocol.ids import DEAD_PREFIX
from ciphermq.service.attempt_counts import FirstDeadLetter
from ciphermq.service.calls.borrowed_loop import BorrowedLoop
from ciphermq.service.handlers import HandlerDefinition

_ARRIVAL_TIME_MS: Final = 5000
"""How long after a rejection a missing dead letter may still be on its way. The database records a
rejection before the broker hears of it.
"""
_RECHECK_DELAY: Final = 0.5
_TIMEOUT: Final = 5.0
_COOL_DOWN: Final = 60.0
"""Seconds without any check after one has timed out. A cluster has to search its dead letters, and
slow searches must not take the handler's time from healthy messages.
"""


class DeadLetterCheck:
    """Reads the dead letters of one handler's queue. Threads may share this object."""

    def __init__(self, client: Client, handler: HandlerDefinition, loop: BorrowedLoop) -> None:
        self._client = client
        self._queue = DEAD_PREFIX + handler.queue
        self._timeout = min(_TIMEOUT, handler.timeout / 2)  # the call's timeout may be running
        self._loop = loop
        self._resume_at = -math.inf

    def settlement_of(self, copy: Message, first: FirstDeadLetter) -> Settlement | None:
        """Return the copy's settlement, or None if the copy must become a dead letter too.

        This method blocks, so don't call it in the event loop.
        """
        if clock.source.monotonic() < self._resume_at:
            return None
        is_recent = abs(clock.now_ms() - first.rejected_ms) < _ARRIVAL_TIME_MS
        try:
            is_surplus = self._loop.run(self._is_same_message(copy, first.broker_id))
        except NotFound:
            return settlements.release(_RECHECK_DELAY) if is_recent else None
        except TimeoutError:
            self._resume_at = clock.source.monotonic() + _COOL_DOWN
            return None
        except CipherMQError, concurrent.futures.CancelledError:
            return None
        return settlements.DISCARD if is_surplus else None

    async def _is_same_message(self, copy: Message, broker_id: str) -> bool:
        async with asyncio.timeout(self._timeout):
            # The workers of a shared queue or a group often have no right to its dead letters.
            if not await may_read(self._client._context, self._queue):  # noqa: SLF001
                return False
            (letter,) = await self._client.open_dead_letters(self._queue, broker_id)
        if letter["error"] is not None:
            return False
        return (letter["sender"], letter["id"]) == (copy.sender, copy.id)
