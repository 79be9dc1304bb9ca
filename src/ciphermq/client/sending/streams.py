"""The sequence numbers that a sender gives its messages, so that receivers notice missing ones.

A stream is the sequence of messages that one client sends by one route. Its id is random, so
processes that share an identity, or a process that is restored from a backup, never continue each
other's numbering.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.process.process_mark import PerProcess, this_process
from ciphermq.protocol import spans
from ciphermq.protocol.numbering import MAX_CONFIRMED, new_stream
from ciphermq.protocol.spans import Spans

SENDER_STREAMS: Final = 10_000  # limit
"""How many routes a client remembers the sequence numbers of. Above this, the least recently used
route is forgotten, and its next message begins a new sequence.
"""


class StreamNumbers:
    """The sequence numbers of one stream: the messages that a client sends by one route.

    The attributes `stream`, `next` and `confirmed` are enough to resume the stream.
    """

    __slots__ = ("confirmed", "next", "process", "stream")

    def __init__(self, stream: bytes = b"", following: int = 1, confirmed: Spans = ()) -> None:
        """Resume the given sequence, or begin a new one if there are no arguments."""
        self.stream = stream or new_stream(now_ms())
        self.next = following
        """The number of the next message."""
        self.confirmed = confirmed
        """The latest ranges of numbers that the broker has confirmed."""
        self.process = this_process()
        """The process that gives out these numbers. A forked child needs a stream of its own."""

    def take(self, count: int) -> int:
        """Reserve numbers for `count` messages, and return the first number.

        It does no harm if the messages are never sent, or never confirmed.
        """
        self.next += count
        return self.next - count

    def confirm(self, first: int, count: int) -> None:
        """Record that the broker has confirmed `count` messages, numbered from `first`."""
        known = self.confirmed
        if known and known[-1][1] == first:
            self.confirmed = (*known[:-1], (known[-1][0], first + count))
        else:
            self.confirmed = spans.union(known, ((first, first + count),))[-MAX_CONFIRMED:]


class SenderStreams:
    """A client's message sequences, one for each route.

    They outlive the client's senders, because a program may create a new sender for each message.
    """

    def __init__(self) -> None:
        self._streams = PerProcess(dict[tuple[tuple[str, ...], str, str], StreamNumbers])
        """The streams by route, least recently used first."""

    def of(self, to: tuple[str, ...], exchange: str, routing_key: str) -> StreamNumbers:
        """Return the sequence numbers of a route, and begin a new sequence if it has none."""
        key = tuple(sorted(to)), exchange, routing_key
        streams = self._streams.get()
        numbers = streams.pop(key) if key in streams else StreamNumbers()
        streams[key] = numbers
        if len(streams) > SENDER_STREAMS:
            del streams[next(iter(streams))]
        return numbers
