"""Which numbers of a queue's streams were settled, and which are missing. No clock and no I/O.

A receiver makes a `Sighting` when it settles numbered messages. An Inbox commits that together with
their effect, in a row of its own, so workers never wait for each other. From time to time a
receiver folds these rows into the queue's `SeenStreams`.

A number is missing if the sender has vouched for it, and no receiver has settled it. That only
counts from the stream's `start` on, since earlier numbers may have gone to earlier consumers. For
a receiver that has the whole stream, the start is no later than the lowest number that it has seen.

Fields are only added at the end: a released program that shares the Inbox ignores those.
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
"""Streams of one queue that are watched for gaps, about 80 bytes each. Beyond them, the one that
was quiet for longest is forgotten."""

WATCHED_RANGES: Final = 512  # limit
"""Separate ranges of missing numbers in one stream. Beyond them, the oldest and the newest stay."""

_READERS: Final = 4

Missing = dict[tuple[str, bytes], Spans]
"""Numbers by sender and stream."""


class Sighting(msgspec.Struct, frozen=True, array_like=True):
    """What one delivered batch shows of its stream. Times are by the receiver's clock."""

    queue: str
    sender: str
    stream: bytes
    vouched: Spans
    """Numbers that were in the queue: the confirmed ones, and the batch's own."""
    first: int
    """The batch's lowest number; 0: watching can't start with this batch."""
    sealed_ms: int
    """The batch was sealed no earlier."""
    began_ms: int
    """The stream began no earlier, and all of it was for this queue; 0: not known."""
    in_order: bool
    """The batch begins its stream, and nothing shows that an earlier consumer had it."""
    untouched: bool
    """The queue had delivered nothing when the receiver started."""
    reader: int
    """A random number of the receiver."""
    reader_ms: int
    """When the receiver started."""
    at_ms: int
    settled: Spans = ()
    whole: bool = False
    """The receiver has `whole_stream=True`."""


class _SeenStream(msgspec.Struct, array_like=True):
    start: int = 0
    """The first number that is watched; 0: none is yet."""
    seen: Spans = ()
    unseen: Spans = ()
    """Vouched for, and not seen."""
    at_ms: int = 0
    skipped: Spans = ()
    """Numbers that count as seen only because they are before `start`."""
    skipped_vouched: Spans = ()

    def start_by(self, number: int) -> None:
        """Watch from `number` on, unless watching starts earlier. A broker chooses the order of
        deliveries, so the lowest number need not be the first to arrive."""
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
            # What is dropped counts as seen: a limit must not cause an alarm.
            half = WATCHED_RANGES // 2
            dropped = unseen[half:-half]
            unseen = spans.without(unseen, dropped)
            settled_up_to = seen[-half][0] if len(seen) > half else 0
            seen = spans.without(spans.of((*seen, *dropped, (0, settled_up_to))), unseen)
        self.seen, self.unseen = seen, unseen


class SeenStreams(msgspec.Struct, array_like=True):
    """The streams of one queue, as one receiver or all receivers of one Inbox have seen them."""

    since_ms: int = 0
    """What was sealed later can only have come to these receivers; 0: not known yet."""
    backlog: bool = False
    """Whether that also holds for what waited in the queue then."""
    contested: bool = False
    """Whether others have taken messages from the queue."""
    readers: dict[int, int] = {}
    """When the latest receivers last had a batch."""
    streams: dict[tuple[str, bytes], _SeenStream] = {}
    """The one that was quiet for longest comes first."""
    switches: int | None = None
    """The queue's switches as the latest receiver has left them, if it was alone."""
    evicted_ms: int = 0
    """What was sealed until then may belong to a stream that was forgotten."""

    def fold(self, sightings: Iterable[Sighting]) -> None:
        """Add sightings. Adding one again changes nothing."""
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
        self.readers = dict(list(self.readers.items())[-_READERS:])
        self._evict()

    def _start(self, sighting: Sighting) -> int:
        if sighting.began_ms > self.since_ms:
            return 1
        if sighting.sealed_ms > self.since_ms or (self.backlog and sighting.in_order):
            return sighting.first
        return 0

    def _lowest(self, sighting: Sighting) -> int:
        """A start that needs none of the broker's claims; 0: there is none."""
        if self.evicted_ms and not (sighting.first and sighting.sealed_ms > self.evicted_ms):
            return 0
        return sighting.settled[0][0] if sighting.whole and sighting.settled else 0

    def _evict(self) -> None:
        if (surplus := len(self.streams) - WATCHED_STREAMS) <= 0:
            return
        # Those with a gap go last: a broker could replay old streams to push them out.
        order = sorted(self.streams.items(), key=lambda it: bool(it[1].start and it[1].unseen))
        for key, stream in islice(order, surplus):
            del self.streams[key]
            # If it comes back, what was seen of it must not look lost.
            self.since_ms, self.backlog = max(self.since_ms, stream.at_ms), False
            self.contested = True
            self.evicted_ms = max(self.evicted_ms, stream.at_ms)

    def missing(self) -> Missing:
        """The missing numbers. They may still be in the queue, or with a receiver."""
        return {key: it.unseen for key, it in self.streams.items() if it.start and it.unseen}

    def close(self, suspects: Missing) -> Missing:
        """Stop waiting for `suspects`, and return those that were still missing."""
        lost = still_missing(suspects, self.missing())
        for key, numbers in lost.items():
            self.streams[key].add(numbers, ())
        return lost

    def restart(self, now_ms: int, *, certain: bool = True) -> None:
        """Others have taken messages, or may have: watch only what is sealed from now on."""
        self.since_ms, self.backlog = max(now_ms, self.since_ms), False
        self.contested |= certain
        for stream in self.streams.values():
            stream.start = 0

    def shared(self, reader: int, reader_ms: int) -> bool:
        """Whether another receiver has had a batch since that one started."""
        return any(at >= reader_ms for other, at in self.readers.items() if other != reader)


def still_missing(before: Missing, now: Missing) -> Missing:
    """The numbers in both."""
    both = {key: spans.common(numbers, now.get(key, ())) for key, numbers in before.items()}
    return {key: numbers for key, numbers in both.items() if numbers}


encode: Final = msgspec.msgpack.Encoder().encode
_decode_streams: Final = msgspec.msgpack.Decoder(SeenStreams).decode
_decode_sighting: Final = msgspec.msgpack.Decoder(Sighting).decode


def restored(stored: bytes | None, rows: Iterable[bytes], more: Iterable[Sighting]) -> SeenStreams:
    """A queue's streams as an Inbox has stored them, with its `rows` of sightings and `more`."""
    streams = _decode_streams(stored) if stored else SeenStreams()
    streams.fold([*sorted(map(_decode_sighting, rows), key=attrgetter("at_ms")), *more])
    return streams
