"""The messages that wait for a handler, in one FIFO queue for each ordering key. This module reads
no clock and does no I/O.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from ciphermq.client.receiving.messages import Message, memory_of


class KeyedMessage(NamedTuple):
    """A message with its ordering key and its position in the order of delivery."""

    position: int
    """A number that rises in the order of delivery, and is unique among the waiting messages."""
    key: Hashable
    message: Message
    due: float = -math.inf
    """When the message's back-off ends."""
    is_paused: bool = False
    """Whether the message was nacked or released with a delay."""


class KeyQueues:
    """Hands out the oldest message whose ordering key is free. That key is then busy, and its other
    messages wait, until `free` is called.
    """

    def __init__(self) -> None:
        self.count = 0
        """The number of waiting messages."""
        self.size = 0
        """The total bytes of the waiting messages' batches. One message keeps its whole batch in
        memory.
        """
        self._batches: Counter[int] = Counter()
        self._queues: dict[Hashable, deque[KeyedMessage]] = {}
        self._busy: dict[Hashable, int] = {}
        """For each busy ordering key, how many of its messages have been taken and have not
        finished.
        """
        # For each ordering key that isn't busy, the first message is in one of these three places.
        self._ready: list[KeyedMessage] = []
        self._delayed: list[tuple[float, KeyedMessage]] = []
        self._due_retries: list[KeyedMessage] = []
        """The messages whose pause is over, and which wait for `admit_retries`."""
        self.overtakers = 0
        """How many new messages have been added since the oldest of those pauses ended."""

    def __iter__(self) -> Iterator[KeyedMessage]:
        return (each for queue in self._queues.values() for each in queue)

    @property
    def idle(self) -> bool:
        """Whether no message is waiting, and no ordering key has a message in progress."""
        return not (self._queues or self._busy)

    @property
    def next_due(self) -> float:
        """When the next back-off ends."""
        return self._delayed[0][0] if self._delayed else math.inf

    @property
    def has_due_retries(self) -> bool:
        """Whether `has_ready` has found messages whose pause is over."""
        return bool(self._due_retries)

    def of_key(self, key: Hashable) -> Iterator[KeyedMessage]:
        """Iterate over the waiting messages with this ordering key."""
        return iter(self._queues.get(key, ()))

    def longest(self) -> deque[KeyedMessage]:
        """Return the waiting messages of the ordering key that has the most."""
        return max(self._queues.values(), key=len)

    def first(self, key: Hashable) -> KeyedMessage | None:
        """Return the oldest waiting message with this ordering key, or None."""
        return queue[0] if (queue := self._queues.get(key)) else None

    def append(self, waiting: KeyedMessage) -> None:
        """Add a message behind the others with the same ordering key."""
        queue = self._queues.setdefault(waiting.key, deque())
        queue.append(waiting)
        if self._due_retries:
            self.overtakers += 1
        self._account(waiting.message, 1)
        if len(queue) == 1 and waiting.key not in self._busy:
            self._schedule(waiting)

    def put_back(self, waiting: KeyedMessage) -> None:
        """Add a message in front of the others with the same ordering key. That key must be
        busy.
        """
        self._queues.setdefault(waiting.key, deque()).appendleft(waiting)
        self._account(waiting.message, 1)

    def has_ready(self, now: float) -> bool:
        """Return whether `take` has a message."""
        while self._delayed and self._delayed[0][0] <= now:
            _, waiting = heapq.heappop(self._delayed)
            if waiting.is_paused:
                self._due_retries.append(waiting)
            else:
                heapq.heappush(self._ready, waiting)
        return bool(self._ready)

    def admit_retries(self) -> None:
        """Make the messages ready whose pause is over."""
        self._ready = sorted(self._ready + self._due_retries)
        self._due_retries = []
        self.overtakers = 0

    def take(self) -> KeyedMessage:
        """Remove and return the oldest ready message. Later messages with its ordering key then
        wait until `free` is called.
        """
        taken = heapq.heappop(self._ready)
        queue = self._queues[taken.key]
        queue.popleft()
        if not queue:
            del self._queues[taken.key]
        self._busy[taken.key] = 1
        self._account(taken.message, -1)
        return taken

    def peek(self) -> KeyedMessage:
        """Return the message that `take` would return."""
        return self._ready[0]

    def hold(self, keys: list[Hashable]) -> None:
        """Mark these ordering keys as busy. None of them may be busy already.

        A key stays busy until `free` has been called as often as the key occurs in `keys`.
        """
        self._busy.update(Counter(keys))
        self._ready = sorted(each for each in self._ready if each.key not in self._busy)
        self._delayed = sorted(each for each in self._delayed if each[1].key not in self._busy)
        self._due_retries = [each for each in self._due_retries if each.key not in self._busy]

    def free(self, key: Hashable) -> None:
        """Note that one message with this ordering key has finished. If none is left in progress,
        the key's next message can be taken.
        """
        if taken := self._busy.pop(key) - 1:
            self._busy[key] = taken
        elif (waiting := self.first(key)) is not None:
            self._schedule(waiting)

    def remove(self, unwanted: Callable[[Message], bool]) -> list[Message]:
        """Remove and return the `unwanted` messages, oldest first. Ordering keys that have a
        message in progress stay busy.
        """
        everything, removed = sorted(self), []
        self._queues, self._ready, self._delayed = {}, [], []
        self._due_retries = []
        for waiting in everything:
            self._account(waiting.message, -1)
            if unwanted(waiting.message):
                removed.append(waiting.message)
            else:
                self.append(waiting)
        return removed

    def _schedule(self, waiting: KeyedMessage) -> None:
        if waiting.due == -math.inf:
            heapq.heappush(self._ready, waiting)
        else:
            heapq.heappush(self._delayed, (waiting.due, waiting))

    def _account(self, message: Message, change: int) -> None:
        batch, size = memory_of(message)
        self.count += change
        before = self._batches.pop(batch, 0)
        if after := before + change:
            self._batches[batch] = after
        if not (before and after):
            self.size += change * size
