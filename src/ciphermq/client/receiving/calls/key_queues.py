"""The messages that wait for a handler, in one FIFO queue for each key. No clock and no I/O."""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from ciphermq.client.receiving.messages import Message, memory_of


class KeyedMessage(NamedTuple):
    """A message with its key and its position in the order of delivery."""

    position: int
    """A number that rises in the order of delivery, and is unique among the waiting messages."""
    key: Hashable
    message: Message
    due: float = -math.inf
    """When the message's back-off ends."""


class KeyQueues:
    """Gives out the oldest message whose key is free. The key is then busy until `free`."""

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
        """How many messages of each key are taken."""
        # The first message of each key that isn't busy is in one of these heaps.
        self._ready: list[KeyedMessage] = []
        self._delayed: list[tuple[float, KeyedMessage]] = []

    def __iter__(self) -> Iterator[KeyedMessage]:
        return (each for queue in self._queues.values() for each in queue)

    @property
    def idle(self) -> bool:
        """Whether no message waits and no key is busy."""
        return not (self._queues or self._busy)

    @property
    def next_due(self) -> float:
        """When the next back-off ends."""
        return self._delayed[0][0] if self._delayed else math.inf

    def longest(self) -> deque[KeyedMessage]:
        """Return the messages of the key that has the most."""
        return max(self._queues.values(), key=len)

    def first(self, key: Hashable) -> KeyedMessage | None:
        """Return the oldest waiting message of a key, or None."""
        return queue[0] if (queue := self._queues.get(key)) else None

    def append(self, waiting: KeyedMessage) -> None:
        """Add a message behind the others of its key."""
        queue = self._queues.setdefault(waiting.key, deque())
        queue.append(waiting)
        self._account(waiting.message, 1)
        if len(queue) == 1 and waiting.key not in self._busy:
            self._schedule(waiting)

    def put_back(self, waiting: KeyedMessage) -> None:
        """Add a message before the others of its key, which must be busy."""
        self._queues.setdefault(waiting.key, deque()).appendleft(waiting)
        self._account(waiting.message, 1)

    def has_ready(self, now: float) -> bool:
        """Return whether `take` has a message."""
        while self._delayed and self._delayed[0][0] <= now:
            heapq.heappush(self._ready, heapq.heappop(self._delayed)[1])
        return bool(self._ready)

    def take(self) -> KeyedMessage:
        """Remove the oldest ready message, and make its key busy."""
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
        """Make free keys busy, until `free` is called once for each item of `keys`."""
        self._busy.update(Counter(keys))
        self._ready = sorted(each for each in self._ready if each.key not in self._busy)
        self._delayed = sorted(each for each in self._delayed if each[1].key not in self._busy)

    def free(self, key: Hashable) -> None:
        """Let the next message of a busy key be taken."""
        if taken := self._busy.pop(key) - 1:
            self._busy[key] = taken
        elif (waiting := self.first(key)) is not None:
            self._schedule(waiting)

    def remove(self, unwanted: Callable[[Message], bool]) -> list[Message]:
        """Remove and return the `unwanted` messages, oldest first. Busy keys stay busy."""
        everything, removed = sorted(self), []
        self._queues, self._ready, self._delayed = {}, [], []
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
