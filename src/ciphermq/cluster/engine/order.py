"""Keeps the batches of a sender in order when connections and nodes fail.

`SendingOrder`: the messages of a lost channel are published again. RabbitMQ stores what one channel
publishes to a queue in that order. So these rules are enough:

* on each channel, a message goes after all earlier ones that are not confirmed;
* on a new channel, the first message goes alone, until RabbitMQ has confirmed it. RabbitMQ refuses
  messages while a queue has no leader, and the ones behind could be accepted a moment later;
* a message to a queue with a limit goes alone, too. The queue may refuse it but accept the next.

`ArrivalOrder`: when a node is back after a crash, RabbitMQ believes that the node's former
consumers are alive, until it finds out that they are gone. Until then it assigns batches to them,
and later ones to the present consumer. So a reader that has lost its node reorders batches: each
names its sender's previous batch, and waits for that one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Final, Generic, NamedTuple, TypeVar

from aiormq import Channel

T = TypeVar("T")

_MAX_KNOWN: Final = 10_000
_NOTHING: Final[Mapping[str, str]] = {}


class SendingOrder:
    """The unconfirmed messages of one sender, by numbers that grow."""

    def __init__(self) -> None:
        self._last = 0
        self._channel: Channel | None = None
        self._proven = False
        """Whether the channel has confirmed any of them."""
        self._unconfirmed: dict[int, bool] = {}
        """Whether each goes alone."""
        self._unsent: dict[int, asyncio.Future[None] | None] = {}
        """The messages still to be sent on the channel, with the futures that wake their tasks."""

    def __len__(self) -> int:
        return len(self._unconfirmed)

    def add(self, *, alone: bool = False) -> int:
        """Return the number of a new message; `alone`: it waits for the answers to all before."""
        self._last += 1
        self._unconfirmed[self._last], self._unsent[self._last] = alone, None
        return self._last

    async def wait_until_next(self, number: int, channel: Channel) -> bool:
        """Return True when this message is the next one on the channel.

        It then counts as sent: the caller sends it without waiting for anything else before. False:
        the channel is closed, and the message is still to be sent on another one.
        """
        while not channel.is_closed:
            if channel is not self._channel:
                self._channel, self._proven = channel, False
                self._send_again(*self._unconfirmed)
            elif number not in self._unsent:  # its last attempt has failed
                self._send_again(number, *self._unsent)
            if self._is_next(number):
                del self._unsent[number]
                self._wake()
                return True
            self._unsent[number] = waiting = asyncio.get_running_loop().create_future()
            await waiting
        return False

    def refused(self, number: int, channel: Channel) -> None:
        """Make later messages wait for a refused one that will be retried."""
        if channel is self._channel:
            self._send_again(number, *self._unsent)

    def _send_again(self, *numbers: int) -> None:
        self._unsent = {number: self._unsent.get(number) for number in sorted(numbers)}

    def _is_next(self, number: int) -> bool:
        first = next(iter(self._unconfirmed)) == number
        follows = self._proven and not self._unconfirmed[number]
        return next(iter(self._unsent)) == number and (first or follows)

    def _wake(self) -> None:
        """Wake the task of the next message, if it may go now."""
        number = next(iter(self._unsent), None)
        waiting = None if number is None else self._unsent[number]
        if number is not None and waiting and not waiting.done() and self._is_next(number):
            waiting.set_result(None)

    def remove(self, number: int, *, confirmed_on: Channel | None = None) -> None:
        """Forget a message that is confirmed or abandoned."""
        del self._unconfirmed[number]
        self._unsent.pop(number, None)
        if confirmed_on is not None and confirmed_on is self._channel:
            self._proven = True
        self._wake()


class _Held(NamedTuple, Generic[T]):
    """A batch, and when it came."""

    batch: T
    batch_id: str
    since: float
    sender: str
    published_ms: int


class ArrivalOrder(Generic[T]):
    """The batches that have come to one reader, by their ids."""

    def __init__(self, before: Mapping[str, str] = _NOTHING) -> None:
        """`before`: the last batches that clients have had already, by id, and who sent each."""
        self.known = dict(before)
        """The sender of each batch that was passed on, by its id."""
        self._senders = set(before.values())
        self._held: dict[str, list[_Held[T]]] = {}
        """The held-back batches, by the id of the batch that each waits for."""
        self._older_came: dict[str, float] = {}
        """By sender: when a batch last arrived that was older than a waiting one."""
        self.watched = False
        """Whether a timer runs for what waits."""

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def held(self) -> Iterator[str]:
        """Return the ids of those that wait."""
        return (each.batch_id for each in self._all())

    def _all(self) -> Iterator[_Held[T]]:
        return chain.from_iterable(self._held.values())

    @property
    def since(self) -> float:
        """Since when a batch has waited without progress.

        An older batch of its sender counts as progress: RabbitMQ may have put hundreds behind it.
        """
        return min(max(each.since, self._older_came.get(each.sender, 0)) for each in self._all())

    def add(
        self, batch: T, batch_id: str, *, sender: str, after: str, now: float, published_ms: int = 0
    ) -> list[T]:
        """Return the batches that may go on now that this one has come, in their order.

        `after`: the id of its sender's previous batch; empty: not known.
        """
        this = _Held(batch, batch_id, now, sender, published_ms)
        if any(each.sender == sender and each.published_ms > published_ms for each in self._all()):
            self._older_came[sender] = now
        if after and sender in self._senders and not {after, batch_id} & self.known.keys():
            self._held.setdefault(after, []).append(this)
            return []
        self._senders.add(sender)
        ready = [this, *self._take_behind(batch_id)]
        self.known.update((each.batch_id, sender) for each in ready)
        while len(self.known) > _MAX_KNOWN:
            del self.known[next(iter(self.known))]
        return [each.batch for each in ready]

    def _take_behind(self, batch_id: str) -> list[_Held[T]]:
        """Remove and return the batches that wait for this one, directly or indirectly."""
        found, left = [], deque(self._held.pop(batch_id, []))
        while left:
            found.append(left.popleft())
            left += self._held.pop(found[-1].batch_id, [])
        return found

    def flush(self) -> list[T]:
        """Return all waiting batches in order of arrival, but each after the one it waits for."""
        here = set(self.held())
        firsts = sorted(self._held, key=here.__contains__)  # first what waits for one not here
        return [each.batch for first in firsts for each in self._take_behind(first)]
