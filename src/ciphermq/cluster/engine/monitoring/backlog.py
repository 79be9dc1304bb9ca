"""Estimates how long the first batch of each queue has waited in RabbitMQ.

AMQP can show a message only by delivering it, which raises its delivery count and can reorder it.
So the age is derived from what the servers see anyway. Because a queue is first in, first out, its
first batch arrived no earlier than either of these times:

1. the last time at which the queue was counted as empty, was purged, or did not exist yet;
2. the arrival time of the last batch that left the queue, by delivery or by expiry.

The age is counted from the later of the two times, so it is an upper bound. The bound is close to
the real age when a queue is stuck or slow. If nobody consumes, it is off by at most the interval at
which the servers count the queue's batches. If consumers are slow, it is off by at most the time
between the arrivals of two batches.

Each server sees only its own deliveries, so for queues with a backlog the servers tell each other
when their last delivered batch arrived in the queue. Without that, a busy queue would look stuck at
every other server.

The estimate is too low in two cases. If a batch is delivered and then returned to its queue, its
age may be counted from that return. And if no running server knows either time, the age is counted
from when the backlog was first seen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Final

import msgspec
from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic

from ciphermq._common.decoding import UNDECODABLE
from ciphermq.cluster.engine import messages
from ciphermq.cluster.engine.declarations import EXPIRED
from ciphermq.cluster.engine.peers.notices import EVERYTHING

_BOUNDS: Final = "backlog "
"""The prefix of the notice in which a server shares what it knows about backlogs. A JSON object
follows, which maps each queue's name to the earliest time at which its waiting batches can have
arrived.
"""
_REQUEST: Final = "backlog?"
"""The notice with which a server that has started or reconnected asks the others to share all that
they know about backlogs.
"""

_SHARE_INTERVAL: Final = 5.0
"""Seconds between two notices about backlogs to the other servers. All queues are counted at about
the same interval.
"""
_QUEUES_PER_NOTICE: Final = 1000
"""The most queues that one notice about backlogs covers. Even with the longest names, such a notice
stays far below RabbitMQ's `max_message_size`.
"""
_EMPTY_FOR_MS: Final = 4000
"""How long RabbitMQ must keep reporting 0 messages before we believe that a queue is empty.
RabbitMQ also reports 0 when a queue's leader is slow to answer, and one such answer must not reset
the age of a stuck queue.
"""

_decode: Final = msgspec.json.Decoder(dict[str, int]).decode


@dataclass(slots=True)
class _Waiting:
    """What this server knows about the batches that wait in one RabbitMQ queue.

    Times are in milliseconds since 1970, or 0 if they are unknown.
    """

    batches: int = 0
    not_before_ms: int = 0
    """A lower bound for the arrival time of the batches that are waiting now."""
    first_seen_ms: int = 0
    empty_since_ms: int = 0
    last_taken: Basic.Properties | None = None
    """The properties of the queue's last delivery, kept unparsed until they are needed."""
    unshared: bool = False


class Backlog:
    """Tracks how many batches wait in each RabbitMQ queue, and since when."""

    def __init__(self, time_of_day: Callable[[], int]) -> None:
        self._now_ms = time_of_day
        self._queues: dict[str, _Waiting] = {}
        self._listed_ms = 0
        """The time of the last call of `listed`, which gives the names of all queues. A queue that
        was not in that list was created later, so its batches can't have arrived before this time.
        """
        self._must_request = True

    def batches(self, name: str) -> int:
        """Return how many batches waited in a queue at its last count."""
        queue = self._queues.get(name)
        return 0 if queue is None else queue.batches

    def since_ms(self, name: str) -> int:
        """Return the estimated arrival time of a queue's first batch, or 0 if no batch waits."""
        queue = self._queues.get(name)
        if queue is None or not queue.batches:
            return 0
        self._parse_last_taken(queue)
        return queue.not_before_ms or queue.first_seen_ms

    # --- what this server sees ----------------------------------------------------------------

    def listed(self, names: Iterable[str]) -> None:
        """Record which queues exist, and forget all others."""
        self._queues = {name: self._queue(name) for name in names}
        self._listed_ms = self._now_ms()

    def counted(self, name: str, batches: int) -> None:
        """Record a count of the batches that wait in a queue."""
        queue, now_ms = self._queue(name), self._now_ms()
        queue.batches = batches
        if batches:
            queue.first_seen_ms = queue.first_seen_ms or now_ms
            queue.empty_since_ms = 0
        elif not queue.empty_since_ms:
            queue.empty_since_ms = now_ms
        elif now_ms - queue.empty_since_ms >= _EMPTY_FOR_MS:
            queue.not_before_ms = now_ms

    def taken(self, name: str, message: DeliveredMessage) -> None:
        """Record that RabbitMQ has delivered `message` from a queue to this server.

        Only the last delivery's properties are kept, and they are parsed only when needed.
        """
        properties = message.header.properties
        queue = self._queue(messages.expired_in(properties) if name == EXPIRED else name)
        queue.last_taken, queue.unshared = properties, True

    def emptied(self, name: str) -> None:
        """Record that a queue was purged or deleted."""
        self._queues[name] = _Waiting(self.batches(name), self._now_ms(), unshared=True)

    def _queue(self, name: str) -> _Waiting:
        if name not in self._queues:
            self._queues[name] = _Waiting(not_before_ms=self._listed_ms)
        return self._queues[name]

    def _parse_last_taken(self, queue: _Waiting) -> None:
        properties, queue.last_taken = queue.last_taken, None
        if properties is not None and (state := messages.read(properties)) is not None:
            self._raise_bound(queue, max(state.published_ms, state.placed_ms, state.due_ms))

    def _raise_bound(self, queue: _Waiting, time_ms: int) -> None:
        # A server whose clock is ahead can report a time in the future, which would hide a backlog
        # until then. So cap the time at now.
        queue.not_before_ms = min(max(queue.not_before_ms, time_ms), self._now_ms())

    # --- what other servers see ---------------------------------------------------------------

    def on_notice(self, notice: str) -> None:
        """Handle another server's notice about backlogs, and ignore all other notices."""
        # `EVERYTHING` means that this server may have missed notices, for example during a
        # reconnect. So ask the other servers for their backlogs again.
        if notice == EVERYTHING:
            self._must_request = True
        elif notice == _REQUEST:
            for queue in self._queues.values():
                queue.unshared = True
        elif notice.startswith(_BOUNDS):
            try:
                bounds = _decode(notice.removeprefix(_BOUNDS))
            except UNDECODABLE:
                return
            for name, time_ms in bounds.items():
                self._raise_bound(self._queue(name), time_ms)

    def notices(self) -> list[str]:
        """Return the notices to send to the other servers now, about queues with a backlog."""
        bounds = {}
        for name, queue in self._queues.items():
            if queue.unshared and queue.batches:
                self._parse_last_taken(queue)
                queue.unshared = False
                if queue.not_before_ms:
                    bounds[name] = queue.not_before_ms
        due, left = [], iter(bounds.items())
        while some := dict(islice(left, _QUEUES_PER_NOTICE)):
            due.append(_BOUNDS + msgspec.json.encode(some).decode())
        if self._must_request and any(queue.batches for queue in self._queues.values()):
            self._must_request = False
            due.append(_REQUEST)
        return due

    async def share(self, names: Callable[[], Iterable[str]], send: Callable[[str], None]) -> None:
        """Regularly refresh the list of queues and share their backlogs, until cancelled."""
        while True:
            self.listed(names())
            for notice in self.notices():
                send(notice)
            await asyncio.sleep(_SHARE_INTERVAL)
