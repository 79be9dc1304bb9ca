"""Pauses and resumes a queue at all servers.

Whether a queue is paused is stored with its settings in PostgreSQL. A server that has learnt of the
pause delivers nothing new. It also requeues the batches that it has prefetched, so that a purge can
remove them.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.nodes.node_check import NO_MAJORITY, NodeCheck
from ciphermq.cluster.engine.peers.roll_call import RollCall, RollQuestion
from ciphermq.cluster.engine.reading.reader import QueueReaders
from ciphermq.cluster.engine.reading.reader_manager import ReaderManager
from ciphermq.cluster.engine.topology import ClusterTopology
from ciphermq.errors import PreconditionFailed, Refused, Unavailable

PAUSE: Final = "pause"
"""The subject of the `RollCall` question that makes all servers pause some queues."""
_POLL_INTERVAL: Final = 5.0
"""Seconds between two reads of a paused queue's settings."""


class QueuePausing:
    """Pauses and resumes queues, and answers the other servers' requests to do so."""

    def __init__(
        self,
        topology: ClusterTopology,
        roll_call: RollCall,
        readers: QueueReaders,
        manager: ReaderManager,
        node_check: NodeCheck,
    ) -> None:
        self._topology = topology
        self._roll_call = roll_call
        self._readers = readers
        self._manager = manager
        self._node_check = node_check
        roll_call.subjects[PAUSE] = self._answer

    async def pause(self, name: str) -> None:
        """Pause a queue at all servers. Raise `PreconditionFailed` unless all of them confirm."""
        if not (await self._roll_call.ask(PAUSE, [])).complete:
            if self._node_check.lacks_majority:
                raise Unavailable(NO_MAJORITY)
            raise PreconditionFailed(
                f"queue {name!r} was not paused: a server of the cluster does not answer, and "
                "would go on delivering. Check that most of RabbitMQ's nodes are running, and that "
                "none has an alarm"
            )
        await self._topology.update_queue(name, {"paused": True})
        if not (await self._roll_call.ask(PAUSE, [name])).complete:
            raise PreconditionFailed(
                f"queue {name!r} is paused, but a server has not confirmed that, and may still "
                "deliver; pause the queue again"
            )

    async def resume(self, name: str) -> None:
        """Let all servers deliver from a queue again, without waiting for them to confirm."""
        await self._topology.update_queue(name, {"paused": False})

    async def _answer(self, question: RollQuestion) -> dict[str, int]:
        for name in question.queues:
            await self._follow(name)
        return {}

    async def _follow(self, name: str) -> None:
        await self._topology.learn_queue(name)
        for reader in self._readers.of(name):
            has_prefetched = self._manager.has_prefetched(reader)
            if reader.queue.spec.paused and (reader.consumers or has_prefetched):
                # Ignore a lost channel: RabbitMQ then requeues its messages anyway.
                with suppress(Refused, *FAILURES):
                    await self._manager.requeue_ready(reader)

    async def watch(self) -> None:
        """Regularly reread the settings of paused queues, until cancelled.

        A server can't rely on being notified when a queue is resumed. A paused queue can fill
        RabbitMQ's disk, and the resulting alarm blocks all notices, including the one that would
        resume the queue.
        """
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            for name in {each.name for each in self._readers if each.queue.spec.paused}:
                with suppress(Refused):
                    await self._follow(name)
