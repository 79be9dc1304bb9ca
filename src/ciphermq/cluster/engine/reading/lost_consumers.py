"""Tells a lost RabbitMQ node's consumers from the live consumers of the clients' queues.

RabbitMQ counts a lost node's consumers until that node is back or has been removed. A queue would
seem to be in use or shared all that time. So while a roll call shows that a node has left consumers
behind, the servers tell each other how many consumers they really have.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Final

from ciphermq.cluster.engine.declarations import EXPIRED, Declarations
from ciphermq.cluster.engine.peers.roll_call import RollCall, RollQuestion
from ciphermq.cluster.engine.reading.pausing import PAUSE
from ciphermq.cluster.engine.reading.reader import QueueReaders
from ciphermq.errors import Refused

_SUBJECT: Final = "consumers"
_INTERVAL: Final = 15.0
"""Seconds between two searches for a lost node's consumers."""


class LostConsumers:
    """Finds the consumers that RabbitMQ counts, but that no server has."""

    def __init__(
        self, roll_call: RollCall, declarations: Declarations, readers: QueueReaders
    ) -> None:
        self._roll_call = roll_call
        self._declarations = declarations
        self._readers = readers
        roll_call.subjects[_SUBJECT] = self._answer

    async def watch(self) -> None:
        """Regularly correct the queues' counts of consumers, until cancelled."""
        while True:
            await asyncio.sleep(_INTERVAL)
            with suppress(Refused):
                await self._correct_counts()

    async def _correct_counts(self) -> None:
        # A pause of no queue does nothing, so a healthy cluster answers this question at once.
        has_others = self._declarations.recent_counts(EXPIRED)[1] > 0
        live = None
        if has_others and (await self._roll_call.ask(PAUSE, [])).lost:
            live = await self._live([])
        await self._declarations.discount_lost(live)

    async def are_all_lost(self, name: str) -> bool:
        """Return whether a node is lost, and no server consumes this queue or holds its batches."""
        live = await self._live([name])
        return live is not None and not live[name]

    async def _live(self, names: list[str]) -> Counter[str] | None:
        """Return the consumers that all servers have on the queues `names`, or else on all queues.

        Return None if a server hasn't answered. Also return None if no node has left consumers
        behind, because a consumer that no server has is then another program's.
        """
        result = await self._roll_call.ask(_SUBJECT, names)
        if not (result.complete and result.lost):
            return None
        return sum(map(Counter, result.answers), Counter[str]())

    async def _answer(self, question: RollQuestion) -> dict[str, int]:
        found: Counter[str] = Counter()
        for reader in self._readers:
            if not question.queues or reader.name in question.queues:
                is_in_use = len(reader.queue.consumers) > 0 or reader.oldest() is not None
                found[reader.name] += max(reader.consumers, int(is_in_use))
        return found
