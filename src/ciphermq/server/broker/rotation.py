"""Round-robin over a queue's consumers.

A consumer that has no credit or whose connection is full leaves the rotation until it can take
more, so a thousand idle consumers don't slow down a busy one.

Consumers that take only *foreign* messages (an extension's kind) have a separate rotation. That way
they need not be skipped each time that a sealed batch is delivered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Protocol


class RotationMember(Protocol):
    """The part of a `Consumer` that the rotation uses."""

    number: int
    foreign: bool
    waiting: bool

    @property
    def can_take(self) -> bool: ...


class ConsumerRotation[C: RotationMember]:
    """A queue's consumers, served round-robin."""

    def __init__(self) -> None:
        self._consumers: dict[int, C] = {}
        self.round: deque[C] = deque()
        self.foreign_round: deque[C] = deque()
        self._foreign = 0
        self._foreign_next = False

    def __len__(self) -> int:
        return len(self._consumers)

    def __iter__(self) -> Iterator[C]:
        return iter(list(self._consumers.values()))

    @property
    def waits(self) -> bool:
        """Whether any consumer is in the round-robin, and so may be able to take a delivery."""
        return bool(self.round or self.foreign_round)

    @property
    def only_foreign(self) -> bool:
        """Whether the queue has consumers, but all of them take only an extension's messages."""
        return 0 < self._foreign == len(self._consumers)

    def add(self, consumer: C) -> None:
        """Add a consumer, as the last in the rotation."""
        self._consumers[consumer.number] = consumer
        self._foreign += consumer.foreign
        self.ready(consumer)

    def remove(self, consumer: C) -> None:
        """Remove a consumer."""
        if self._consumers.pop(consumer.number, None) is not None:
            self._foreign -= consumer.foreign
        if consumer.waiting:
            consumer.waiting = False
            self._round_of(consumer).remove(consumer)

    def ready(self, consumer: C) -> None:
        """Put a consumer back into the round-robin, because it may be able to take deliveries."""
        if not consumer.waiting and consumer.number in self._consumers:
            consumer.waiting = True
            self._round_of(consumer).append(consumer)

    def _round_of(self, consumer: C) -> deque[C]:
        return self.foreign_round if consumer.foreign else self.round

    @property
    def sharing(self) -> int:
        """How many consumers take sealed batches, and so share them among each other."""
        return len(self._consumers) - self._foreign

    def next(self, *, foreign: bool, eligible: Callable[[C], bool] | None = None) -> C | None:
        """Return the next consumer that can take a message; None if there is none now.

        `foreign` says that the message is not a sealed batch, but a kind of message that an
        extension adds. Every consumer can take such a message, so the ordinary consumers (`round`)
        alternate with those that take only this kind (`foreign_round`). `eligible` says whether a
        consumer may have the message at all.
        """
        if not foreign:
            return _next(self.round, eligible)
        rounds = (self.round, self.foreign_round)
        first, second = reversed(rounds) if self._foreign_next else rounds
        consumer = _next(first, eligible) or _next(second, eligible)
        if consumer is not None:
            self._foreign_next = not consumer.foreign
        return consumer


def _next[C: RotationMember](waiting: deque[C], eligible: Callable[[C], bool] | None) -> C | None:
    for _ in range(len(waiting)):
        consumer = waiting.popleft()
        if consumer.can_take:
            waiting.append(consumer)
            if eligible is None or eligible(consumer):
                return consumer
        else:
            consumer.waiting = False
    return None
