"""Keeps the batches of a sender in order when connections and nodes fail.

`SendingOrder` keeps the order when a lost channel's messages are published again. RabbitMQ stores
the messages from one channel to one queue in the order of publishing. So these rules are enough:

* On each channel, a message is sent after all earlier unconfirmed messages.
* On a new channel, the first message is sent alone, and the others wait for its confirm. RabbitMQ
  refuses messages while a queue has no leader, and could accept the next ones a moment later.
* A message to a queue with a limit is also sent alone, because the queue may refuse it and accept
  the next.

`ArrivalOrder` keeps the order when a node returns after a crash. For a while, RabbitMQ then
believes that the consumers that were connected to that node are alive. It assigns some batches to
those dead consumers, so later batches reach the live consumer first. So a reader that has lost its
node reorders the batches. Each batch names its sender's previous batch, and is held back until that
batch has arrived.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Final, NamedTuple

from aiormq import Channel

_MAX_KNOWN: Final = 10_000
_NOTHING: Final[Mapping[str, str]] = {}


class SendingOrder:
    """Orders the unconfirmed messages of one sender, which are identified by increasing numbers."""

    def __init__(self) -> None:
        self._last = 0
        self._channel: Channel | None = None
        self._channel_has_confirmed = False
        """Whether the current channel has confirmed any of this sender's messages."""
        self._unconfirmed: dict[int, bool] = {}
        """For each unconfirmed message, whether it may be sent only after all earlier messages have
        been answered.
        """
        self._unsent: dict[int, asyncio.Future[None] | None] = {}
        """The messages that have yet to be sent on the current channel. Each has the future that
        its task waits on, or None if the task is not waiting.
        """

    def __len__(self) -> int:
        return len(self._unconfirmed)

    def add(self, *, alone: bool = False) -> int:
        """Register a new message, and return its number.

        With `alone`, the message is sent only after all earlier messages have been answered.
        """
        self._last += 1
        self._unconfirmed[self._last], self._unsent[self._last] = alone, None
        return self._last

    async def wait_until_next(self, number: int, channel: Channel) -> bool:
        """Wait until this message is the next to be sent on `channel`, and return True.

        The message then counts as sent, so the caller must send it before awaiting anything else.
        Return False if the channel is closed, and the message must be sent on another channel.
        """
        while not channel.is_closed:
            if channel is not self._channel:
                self._channel, self._channel_has_confirmed = channel, False
                self._send_again(*self._unconfirmed)
            elif number not in self._unsent:  # the message was sent before, and that attempt failed
                self._send_again(number, *self._unsent)
            if self._is_next(number):
                del self._unsent[number]
                self._wake()
                return True
            self._unsent[number] = waiting = asyncio.get_running_loop().create_future()
            await waiting
        return False

    def refused(self, number: int, channel: Channel) -> None:
        """Record that RabbitMQ has refused a message, so that later ones wait for its retry."""
        if channel is self._channel:
            self._send_again(number, *self._unsent)

    def _send_again(self, *numbers: int) -> None:
        self._unsent = {number: self._unsent.get(number) for number in sorted(numbers)}

    def _is_next(self, number: int) -> bool:
        first = next(iter(self._unconfirmed)) == number
        follows = self._channel_has_confirmed and not self._unconfirmed[number]
        return next(iter(self._unsent)) == number and (first or follows)

    def _wake(self) -> None:
        """Wake the task that publishes the next message, if that message may be sent now."""
        number = next(iter(self._unsent), None)
        waiting = None if number is None else self._unsent[number]
        if number is not None and waiting and not waiting.done() and self._is_next(number):
            waiting.set_result(None)

    def remove(self, number: int, *, confirmed_on: Channel | None = None) -> None:
        """Forget a message that is confirmed or abandoned."""
        del self._unconfirmed[number]
        self._unsent.pop(number, None)
        if confirmed_on is not None and confirmed_on is self._channel:
            self._channel_has_confirmed = True
        self._wake()


class _Held[T](NamedTuple):
    """A batch that is held back until its sender's previous batch has arrived."""

    batch: T
    batch_id: str
    since: float
    sender: str
    published_ms: int


class ArrivalOrder[T]:
    """Reorders the batches from one channel, so that each follows its sender's previous batch."""

    def __init__(self, before: Mapping[str, str] = _NOTHING) -> None:
        """Start reordering the batches of a new channel.

        `before` maps the id of each recently delivered batch to its sender. These batches count as
        having arrived.
        """
        self.known = dict(before)
        """The sender of each batch that has been released for delivery, by batch id."""
        self._senders = set(before.values())
        self._held: dict[str, list[_Held[T]]] = {}
        """The held-back batches, by the id of the batch that each waits for."""
        self._older_arrived_at: dict[str, float] = {}
        """For each sender with held-back batches, the last time at which a batch arrived that is
        older than one of them. Each such arrival restarts their timeout (see `since`).
        """
        self.watched = False
        """Whether a timer is running that releases the held-back batches if they wait too long."""

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def held(self) -> Iterator[str]:
        """Return the ids of the held-back batches."""
        return (each.batch_id for each in self._all())

    def _all(self) -> Iterator[_Held[T]]:
        return chain.from_iterable(self._held.values())

    @property
    def since(self) -> float:
        """The earliest time since which a held-back batch has been waiting for its predecessor.

        A batch's wait starts again whenever an older batch of the same sender arrives, because
        RabbitMQ may have queued hundreds of older batches behind the held one.
        """
        return min(
            max(each.since, self._older_arrived_at.get(each.sender, 0)) for each in self._all()
        )

    def add(
        self, batch: T, batch_id: str, *, sender: str, after: str, now: float, published_ms: int = 0
    ) -> list[T]:
        """Add a batch that has arrived, and return the batches that may now go to the client.

        The returned batches are in order. `after` is the id of the sender's previous batch, or ""
        if it is unknown.
        """
        this = _Held(batch, batch_id, now, sender, published_ms)
        if any(each.sender == sender and each.published_ms > published_ms for each in self._all()):
            self._older_arrived_at[sender] = now
        if after and sender in self._senders and not {after, batch_id} & self.known.keys():
            self._held.setdefault(after, []).append(this)
            return []
        self._senders.add(sender)
        ready = [this, *self._take_successors(batch_id)]
        self.known.update((each.batch_id, sender) for each in ready)
        while len(self.known) > _MAX_KNOWN:
            del self.known[next(iter(self.known))]
        return [each.batch for each in ready]

    def _take_successors(self, batch_id: str) -> list[_Held[T]]:
        """Remove and return the batches that wait for this one, directly or indirectly."""
        found, left = [], deque(self._held.pop(batch_id, []))
        while left:
            found.append(left.popleft())
            left += self._held.pop(found[-1].batch_id, [])
        return found

    def flush(self) -> list[T]:
        """Stop waiting for missing predecessors, and return all held-back batches.

        A batch whose predecessor is also held back comes after that predecessor.
        """
        here = set(self.held())
        # Start with the batches whose predecessor is not among the held-back ones. After each of
        # them come the batches that were waiting for it, in order.
        firsts = sorted(self._held, key=here.__contains__)
        return [each.batch for first in firsts for each in self._take_successors(first)]
