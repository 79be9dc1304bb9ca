"""Tracks which messages' sequence numbers have been settled, and which are missing.

A sender numbers its messages in a series called a *stream*. This module uses no clock and no I/O.

A receiver makes a `Sighting` when it settles numbered messages. An Inbox commits the sighting
together with the messages' effect, in a separate row, so workers never wait for each other. From
time to time a receiver merges these rows into the queue's `SeenStreams`.

A number is missing if its message is known to have reached the queue, and no receiver has settled
it. Senders say in each batch which earlier numbers the broker has confirmed. Only numbers from the
stream's `start` on count, since earlier ones may have gone to earlier consumers. With
`whole_stream=True`, the start is no later than the lowest number that the receiver has seen.

Add new fields only at the end of these structs. An older release that shares the Inbox then ignores
them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from operator import attrgetter
from typing import Final

import msgspec

from ciphermq.protocol import spans
from ciphermq.protocol.spans import Spans

WATCHED_STREAMS: Final = 4096  # limit
"""How many streams (senders' series of message numbers) are checked for missing messages in one
queue, at about 80 bytes each. Above this limit, the stream that has been quiet for longest is
forgotten.
"""

WATCHED_RANGES: Final = 512  # limit
"""How many separate ranges of missing numbers are kept for one stream. Above this limit, only the
oldest and the newest are kept.
"""

_REMEMBERED_READERS: Final = 4

Missing = dict[tuple[str, bytes], Spans]
"""Ranges of missing sequence numbers, by the sender's client id and the stream's id."""


class Sighting(msgspec.Struct, frozen=True, array_like=True):
    """What one delivered batch reveals about its stream, the sender's series of message numbers.

    Times are by the receiver's clock.
    """

    queue: str
    sender: str
    stream: bytes
    vouched: Spans
    """Numbers that are known to have reached the queue: those that the broker confirmed to the
    sender, and the batch's own.
    """
    first: int
    """The batch's lowest sequence number, from which the check for gaps may start. It is 0 if the
    batch is resent or has no numbers, because such a batch must not be the starting point.
    """
    sealed_ms: int
    """The earliest time at which the batch can have been sealed."""
    began_ms: int
    """The earliest time at which the sender can have begun this stream. It is 0 if that is unknown,
    or if a part of the stream may never have been routed to this queue.
    """
    in_order: bool
    """Whether the batch begins with the stream's first message (number 1), and shows no sign that
    it was delivered to an earlier consumer.
    """
    untouched: bool
    """Whether the queue had delivered nothing when the receiver started."""
    reader: int
    """A random id of the receiver that got this batch."""
    reader_ms: int
    """When the receiver started."""
    at_ms: int
    settled: Spans = ()
    whole: bool = False
    """Whether the receiver has `whole_stream=True`."""


class _SeenStream(msgspec.Struct, array_like=True):
    start: int = 0
    """The first sequence number that must arrive, or 0 if none is expected yet."""
    seen: Spans = ()
    unseen: Spans = ()
    """Numbers that are known to have reached the queue, and that no receiver has settled."""
    at_ms: int = 0
    skipped: Spans = ()
    """Numbers that were never settled here, but count as seen because they are below `start`."""
    skipped_vouched: Spans = ()

    def start_by(self, number: int) -> None:
        """Expect every sequence number from `number` on, unless `start` is already lower.

        The broker chooses the order of deliveries, so a lower number may arrive after `start` was
        set.
        """
        if not self.start:
            self.skipped = spans.without(spans.of([(1, number)]), self.seen)
            self.skipped_vouched = self.unseen
        elif number < self.start:
            watched = spans.without(self.skipped, ((0, number),))
            self.skipped = spans.without(self.skipped, watched)
            self.seen = spans.without(self.seen, watched)
            self.unseen = spans.union(self.unseen, spans.common(self.skipped_vouched, watched))
        self.start = min(self.start or number, number)

    def add(self, settled: Spans, vouched: Spans) -> None:
        self.skipped = spans.without(self.skipped, settled)[-WATCHED_RANGES:]
        ever_vouched = spans.union(self.skipped_vouched, vouched)
        self.skipped_vouched = spans.common(self.skipped, ever_vouched)[-WATCHED_RANGES:]
        seen = spans.of((*self.seen, *settled, (0, self.start)))
        unseen = spans.without(spans.union(self.unseen, vouched), seen)
        if len(seen) > WATCHED_RANGES or len(unseen) > WATCHED_RANGES:
            # There are too many ranges to store, so drop the middle ones. Their numbers count as
            # seen, because our own limit must not cause a false report of lost messages.
            half = WATCHED_RANGES // 2
            dropped = unseen[half:-half]
            unseen = spans.without(unseen, dropped)
            settled_up_to = seen[-half][0] if len(seen) > half else 0
            seen = spans.without(spans.of((*seen, *dropped, (0, settled_up_to))), unseen)
        self.seen, self.unseen = seen, unseen


class SeenStreams(msgspec.Struct, array_like=True):
    """The sequence numbers that have arrived from one queue, for each sender's stream.

    It covers a single receiver, or all receivers that share an Inbox.
    """

    since_ms: int = 0
    """The time from which every message must arrive here, because no other consumer has taken a
    message that was sealed later. It is 0 if that time is not known yet.
    """
    backlog: bool = False
    """Whether the messages that already waited in the queue at `since_ms` must all arrive here too,
    because the queue had delivered nothing before.
    """
    contested: bool = False
    """Whether other consumers have taken messages from the queue."""
    readers: dict[int, int] = {}
    """For each of the most recent receivers, by its random id, when it last got a batch."""
    streams: dict[tuple[str, bytes], _SeenStream] = {}
    """The streams by sender and id. The one that has been quiet for longest comes first."""
    switches: int | None = None
    """The broker's count of how often the queue has changed to a different consumer, as the last
    receiver of this Inbox has stored it. It is None if other workers shared the Inbox with that
    receiver, or if the count is unknown.
    """
    evicted_ms: int = 0
    """A batch sealed up to this time may belong to a stream that was dropped from `streams` to stay
    within `WATCHED_STREAMS`.
    """

    def fold(self, sightings: Iterable[Sighting]) -> None:
        """Merge in the sequence numbers of these batches. Merging a batch again changes nothing."""
        grouped: defaultdict[tuple[str, bytes], list[Sighting]] = defaultdict(list)
        for each in sightings:
            self.since_ms = self.since_ms or each.reader_ms
            self.backlog |= each.untouched and not self.contested
            self.readers[each.reader] = max(each.at_ms, self.readers.pop(each.reader, 0))
            grouped[each.sender, each.stream].append(each)
        for key, some in grouped.items():
            stream = self.streams[key] = self.streams.pop(key, _SeenStream())
            starts = [*map(self._lowest, some), *(() if stream.start else map(self._start, some))]
            if start := min(filter(None, starts), default=0):
                stream.start_by(start)
            stream.at_ms = max(stream.at_ms, *(max(each.at_ms, each.sealed_ms) for each in some))
            stream.add(
                spans.of(span for each in some for span in each.settled),
                spans.of(span for each in some for span in each.vouched),
            )
        self.readers = dict(list(self.readers.items())[-_REMEMBERED_READERS:])
        self._evict()

    def _start(self, sighting: Sighting) -> int:
        if sighting.began_ms > self.since_ms:
            return 1
        if sighting.sealed_ms > self.since_ms or (self.backlog and sighting.in_order):
            return sighting.first
        return 0

    def _lowest(self, sighting: Sighting) -> int:
        """Return the first sequence number that a receiver with `whole_stream=True` expects.

        That is the lowest number that was settled in this batch, even if the broker says that the
        queue has other consumers. Returns 0 for a receiver without that setting, and if the batch
        can't serve as a starting point.
        """
        if self.evicted_ms and not (sighting.first and sighting.sealed_ms > self.evicted_ms):
            return 0
        return sighting.settled[0][0] if sighting.whole and sighting.settled else 0

    def _evict(self) -> None:
        if (surplus := len(self.streams) - WATCHED_STREAMS) <= 0:
            return
        # When streams must be forgotten, those with missing numbers go last. Otherwise a hostile
        # broker could hide a gap by replaying many old streams, until the stream with the gap is
        # forgotten.
        order = sorted(self.streams.items(), key=lambda it: bool(it[1].start and it[1].unseen))
        for key, stream in islice(order, surplus):
            del self.streams[key]
            # More messages of the forgotten stream may arrive, and its earlier messages must then
            # not be reported as missing. So advance `since_ms`, the time from which every message
            # is expected, to the stream's last batch.
            self.since_ms, self.backlog = max(self.since_ms, stream.at_ms), False
            self.contested = True
            self.evicted_ms = max(self.evicted_ms, stream.at_ms)

    def missing(self) -> Missing:
        """Return the missing numbers. Their messages may still be in the queue, or with a
        receiver.
        """
        return {key: it.unseen for key, it in self.streams.items() if it.start and it.unseen}

    def close(self, suspects: Missing) -> Missing:
        """Stop waiting for the numbers in `suspects`, and return those that were still missing."""
        lost = still_missing(suspects, self.missing())
        for key, numbers in lost.items():
            self.streams[key].add(numbers, ())
        return lost

    def restart(self, now_ms: int, *, certain: bool = True) -> None:
        """Expect only messages sealed from now on, because other consumers may have taken some.

        `certain` says that other consumers are known to have done so.
        """
        self.since_ms, self.backlog = max(now_ms, self.since_ms), False
        self.contested |= certain
        for stream in self.streams.values():
            stream.start = 0

    def shared(self, reader: int, reader_ms: int) -> bool:
        """Return whether a receiver other than `reader` has had a batch since `reader_ms`."""
        return any(at >= reader_ms for other, at in self.readers.items() if other != reader)


def still_missing(before: Missing, now: Missing) -> Missing:
    """Return the numbers that were missing `before` and are still missing `now`."""
    both = {key: spans.common(numbers, now.get(key, ())) for key, numbers in before.items()}
    return {key: numbers for key, numbers in both.items() if numbers}


encode: Final = msgspec.msgpack.Encoder().encode
_decode_streams: Final = msgspec.msgpack.Decoder(SeenStreams).decode
_decode_sighting: Final = msgspec.msgpack.Decoder(Sighting).decode


def restored(stored: bytes | None, rows: Iterable[bytes], more: Iterable[Sighting]) -> SeenStreams:
    """Decode a queue's `stored` record of sequence numbers, and merge newer `Sighting`s into it.

    `rows` has the encoded sightings from the Inbox, and `more` has those that are not stored.
    """
    streams = _decode_streams(stored) if stored else SeenStreams()
    streams.fold([*sorted(map(_decode_sighting, rows), key=attrgetter("at_ms")), *more])
    return streams
