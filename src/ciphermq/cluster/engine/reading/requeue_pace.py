"""Paces a reader's requeues, so that RabbitMQ keeps their order.

While more than 32 of a channel's commands wait for the queue's Raft log, RabbitMQ collects further
nacks, and later applies them consumer by consumer. A reader has several consumers, so its batches
would be shuffled. RabbitMQ doesn't confirm a nack. So a reader requeues its batches in groups, and
watches the queue's counts between two groups.
"""

from __future__ import annotations

import asyncio
from typing import Final

from aiormq import Channel

REQUEUE_GROUP: Final = 16
"""How many messages are requeued at once. Two groups fit into RabbitMQ's limit, because the counts
can mislead: a sender's new messages look like requeued ones.
"""
_POLL_INTERVAL: Final = 0.005
_POLLS: Final = 20
"""How many times to check whether a group is back in a queue that other clients read too. Those
clients may take the messages at once, so the wait is short."""
_STALL_TIMEOUT: Final = 5.0
"""The most seconds to wait for a group if nobody else reads the queue. The wait must outlast a slow
disk, but is bounded because a message that expires on its return never appears in the counts.
"""


class RequeuePace:
    """Watches a queue during one requeue. Its methods pass on aiormq's errors."""

    def __init__(self, channel: Channel, name: str, stopped_consumers: int) -> None:
        """`stopped_consumers` counts the caller's consumers that hold messages but take no more."""
        self._channel = channel
        self._name = name
        self._ready = 0
        self._consumers = stopped_consumers
        self._is_undisturbed = True
        """Whether each requeued message can be expected to stay in the queue."""

    async def read_counts(self) -> int:
        """Return the number of ready messages. Call this once before the first group."""
        found = await self._channel.queue_declare(self._name, passive=True)
        ready, consumers = found.message_count or 0, found.consumer_count or 0
        if ready or consumers:  # a slow leader reports two zeros, which prove nothing
            # A requeue only adds messages and ends consumers. Any other change is somebody else's.
            if ready < self._ready or consumers > self._consumers:
                self._is_undisturbed = False
            self._ready, self._consumers = ready, consumers
        return self._ready

    async def wait_for(self, requeued: int) -> None:
        """Wait until a group of `requeued` messages seems to be back in the queue."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _STALL_TIMEOUT
        expected, polls = self._ready + requeued, 0
        while (self._is_undisturbed or polls < _POLLS) and await self.read_counts() < expected:
            if loop.time() > deadline:
                self._is_undisturbed = False
            polls += 1
            await asyncio.sleep(_POLL_INTERVAL)
