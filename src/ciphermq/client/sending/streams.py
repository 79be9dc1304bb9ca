"""The numbers that a sender gives its messages, so that receivers notice gaps.

A stream is what one client sends by one route. Its id is random, so processes that share an
identity, and one that is restored from a backup, never number into each other's streams.
"""

from __future__ import annotations

from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq.client.identity.identity import Identity
from ciphermq.protocol import spans
from ciphermq.protocol.numbering import MAX_CONFIRMED, new_stream
from ciphermq.protocol.spans import Spans

SENDER_STREAMS: Final = 10_000  # limit
"""Routes whose streams a client continues. Beyond them, the one that was unused for longest begins
a new stream."""


def numbers_messages(identity: Identity) -> bool:
    """Whether this identity numbers its messages."""
    return identity.settings.numbers_messages(identity.verifier.authorities)


class StreamNumbers:
    """One stream at its sender. The three attributes are all that continuing it takes."""

    __slots__ = ("confirmed", "next", "stream")

    def __init__(self, stream: bytes = b"", following: int = 1, confirmed: Spans = ()) -> None:
        """Without arguments, a new stream."""
        self.stream = stream or new_stream(now_ms())
        self.next = following
        """The number of the next message."""
        self.confirmed = confirmed
        """The latest ranges of numbers that the broker has confirmed."""

    def take(self, count: int) -> int:
        """Number `count` messages, and return the first number. It does no harm if they are never
        sent, or never confirmed."""
        self.next += count
        return self.next - count

    def confirm(self, first: int, count: int) -> None:
        """The broker has confirmed these messages."""
        known = self.confirmed
        if known and known[-1][1] == first:
            self.confirmed = (*known[:-1], (known[-1][0], first + count))
        else:
            self.confirmed = spans.union(known, ((first, first + count),))[-MAX_CONFIRMED:]


class SenderStreams:
    """A client's streams. They outlast its senders, of which a program may make one a message."""

    def __init__(self) -> None:
        self._streams: dict[tuple[tuple[str, ...], str, str], StreamNumbers] = {}
        """The one that was unused for longest comes first."""

    def of(self, to: tuple[str, ...], exchange: str, routing_key: str) -> StreamNumbers:
        """The stream of a route."""
        key = tuple(sorted(to)), exchange, routing_key
        numbers = self._streams.pop(key) if key in self._streams else StreamNumbers()
        self._streams[key] = numbers
        if len(self._streams) > SENDER_STREAMS:
            del self._streams[next(iter(self._streams))]
        return numbers
