"""Reports messages that the broker has confirmed to their sender, and that have not arrived.

A sender gives its messages sequence numbers, in a series called a *stream*. The module
`seen_numbers` knows which of those numbers are missing. Most of those messages are still on their
way: requeued, or with another worker. So a missing number is reported as a gap only after three
steps, in this order:

1. The number is missing.
2. The broker says that the queue is empty. Receivers store a number before they settle its
   message, so an honest broker has nothing left that could fill the gap.
3. The number is still missing.

A hostile broker might never report the queue as empty, so a timeout can replace step 2.

By default a receiver reports no gap if the broker says that other consumers have taken messages
from the queue, or that the queue lets messages expire. With `whole_stream=True` it accepts neither
explanation, and its timeout also runs while the broker doesn't answer.

By default, a receiver doesn't watch messages from exchanges, because a queue misses those while it
is not bound. It watches a group's queue only with a `PostgresInbox`, and a cluster's queue only
with an Inbox. With `whole_stream=True`, a long outage of the broker can cause a false report. Each
new receiver restarts the timeout.

A batch that the receiver refuses is a gap, because the broker may have damaged it. A message that
the application has nacked or rejected is not. A restored Inbox reports the messages that it has
forgotten, unless it can't tell them from those of an earlier consumer: the backup is from before
the receiver's first start, or has no message of a stream that is older or comes through an
exchange.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

import msgspec

from ciphermq._common import chance, clock, limits
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.acks import DeliveryInfo, sightings_of
from ciphermq.client.receiving.consuming.queue_evidence import QueueEvidence, QueueLook
from ciphermq.client.receiving.inbox_base import InboxBase
from ciphermq.client.receiving.remote_inbox import BackgroundCommits, RemoteInbox
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.seen_numbers import Missing, SeenStreams, Sighting, still_missing
from ciphermq.errors import InboxError, UsageError
from ciphermq.protocol import bitmap, ids, numbering, spans
from ciphermq.protocol.bitmap import Bitmap

GAP_TIMEOUT: Final = 3600.0  # limit
"""How long a receiver waits for a missing message before reporting it, if the queue never becomes
empty. The message may be among those that another worker has prefetched.
"""

GAP_CHECK: Final = 1.0  # limit
"""How often a receiver of numbered messages looks for missing ones. While some stay missing, the
interval grows to five times this.
"""

GAP_INEXACT_COUNTS: Final = 15.0  # limit
"""How long a queue in a cluster must look empty before missing messages are reported. A cluster's
message counts are up to 5 s old, and a crashed server's messages return 5 s later.
"""

_SLOWEST: Final = 5 * GAP_CHECK
_CONSUMER_CHECK: Final = 60.0
_CLOCK_NOISE_MS: Final = 1000
"""A sender's clock counts as ahead only if it leads by more than this."""
_LOGGED_RANGES: Final = 8
_SNAPSHOTS: Final = 16
"""How many times during one `gap_timeout` the receiver notes which sequence numbers are missing. A
number's timeout starts at the first such snapshot that has it, so a report can be late by the time
between two snapshots.
"""


type Steps[T] = Generator[Coroutine[Any, Any, Any], Any, T]
"""A generator that yields coroutines to run in the client's event loop, and is sent their results.
The generator itself runs in the application's thread, because only that thread may use a SQLite
Inbox.
"""

_log = get_logger("client")


class MessageGap(msgspec.Struct, frozen=True):
    """Messages of one stream that the broker has confirmed, and that have not arrived.

    Attributes:
        queue: The queue in which they were expected.
        sender: The client id of their sender.
        stream: Their stream, as in `Message.stream`.
        numbers: The ranges of their numbers, as in `Message.number`.
        count: The number of missing messages.
    """

    queue: str
    sender: str
    stream: str
    numbers: tuple[range, ...]
    count: int


class GapOptions(NamedTuple):
    """The arguments of `Client.receiver` that control how missing messages are reported."""

    whole_stream: bool | None = None
    on_gap: Callable[[MessageGap], object] | None = None
    timeout: float = GAP_TIMEOUT

    @classmethod
    def of(
        cls,
        whole_stream: bool | None,
        on_gap: Callable[[MessageGap], object] | None,
        timeout: Seconds,
    ) -> GapOptions:
        """Check the arguments. Raises `UsageError` for a value that would silently hide gaps."""
        if whole_stream is not None and not isinstance(whole_stream, bool):
            raise UsageError(f"whole_stream is True, False or None, not {whole_stream!r}")
        if on_gap is not None and not _is_plain_function(on_gap):
            raise UsageError("on_gap must be a plain function that takes a MessageGap")
        if on_gap is not None and whole_stream is False:
            raise UsageError("on_gap would never be called with whole_stream=False")
        seconds: object = to_seconds(timeout)
        if not (isinstance(seconds, int | float) and seconds > 0):
            raise UsageError(f"gap_timeout is a number of seconds above 0, not {timeout!r}")
        return cls(whole_stream, on_gap, seconds)


def _is_plain_function(given: object) -> bool:
    """Return whether calling `given` runs its body, unlike an async or generator function."""
    later = inspect.iscoroutinefunction(given) or inspect.isgeneratorfunction(given)
    return callable(given) and not later


def _begins_stream(arrival: UnsealedBatch, first: int) -> bool:
    """Return whether the batch has its stream's first message, and seems not to be a redelivery.

    If so, no earlier consumer can have taken messages of this stream (a sender's series of numbered
    messages). We can't conclude that from a later batch that looks new: other consumers may have
    acked the batches after it before the broker restarted, or the batch may be a dead letter that
    was moved back to the queue.
    """
    origin = arrival.origin
    # After a restart, the broker sets `redelivered` on every batch. So a batch with that flag still
    # counts as new if none of its messages is settled yet, and its count of earlier deliveries is
    # 0.
    whole = not origin.redeliveries and arrival.live == bitmap.full(origin.count)
    return first == 1 and (whole or not origin.redelivered)


class GapWatch:
    """Detects and reports the sequence numbers that never arrive in one receiver's queue.

    It implements `acks.NumberListener`.
    """

    def __init__(
        self,
        counts: QueueEvidence,
        inbox: InboxBase | None,
        options: GapOptions,
        wake: Callable[[], None],
    ) -> None:
        """Create the watch. `wake` is called, from any thread, when `next_due` has changed."""
        self.missing = 0
        """How many messages have been reported as missing."""
        self.background: BackgroundCommits | None = None
        """Writes to the Inbox in the background, if this thread must not wait for the write."""
        self._counts = counts
        self._queue = counts.queue
        self._inbox = inbox
        self._options = options
        self.timeout = options.timeout
        self._strict = options.whole_stream is True
        self._disabled = options.whole_stream is False or self._queue.startswith(ids.DEAD_PREFIX)
        if ids.group_owner(self._queue) and not (self._strict or isinstance(inbox, RemoteInbox)):
            # This is a group's queue, so other members take messages from it too, even while this
            # receiver isn't running. Their messages would look missing here.
            self._disabled = True
        self._wake = wake
        self.reviewed = False
        """Whether a check for gaps has loaded the record of the sequence numbers seen so far, or
        has created that record.
        """
        self._began_ms = clock.now_ms() if self._strict and inbox is not None else 0
        """The time from which this receiver expects to get every message. The time is stored in the
        Inbox, unless an earlier receiver has stored one. It is 0, and is not stored, unless the
        receiver has an Inbox and `whole_stream=True`.
        """
        self._stored_switches: int | None = None
        self._reader = 0
        self._streams = SeenStreams()
        """The sequence numbers seen so far, if there is no Inbox to store them."""
        self._unsaved: list[Sighting] = []
        self._due: float | None = None
        self._pause = GAP_CHECK
        self._snapshots: list[tuple[float, Missing]] = []
        """Which sequence numbers were missing at earlier checks, oldest first. Each entry has the
        value of `_waited`, the clock for the timeout, at that check.
        """
        self._waited = 0.0
        self._stopped_until = 0.0
        self._empty_since: float | None = None
        self._checked_at = 0.0
        self._consumer_check_at = clock.source.monotonic() + _CONSUMER_CHECK
        if inbox is not None and not self._disabled:
            # Schedule a check, since an earlier receiver may have left missing numbers in the
            # Inbox. With `whole_stream=True` the check runs at once, because it stores the time
            # from which every message is expected.
            self._due = clock.source.monotonic() + (0 if self._strict else GAP_CHECK)

    # --- numbers ------------------------------------------------------------------------------

    def sighted(self, arrival: UnsealedBatch) -> UnsealedBatch:
        """Return the batch with a `Sighting` attached, which records its sequence numbers.

        The batch is returned unchanged if its stream is not checked for gaps. Call this before the
        batch is split by `runs.split`.
        """
        given, origin = arrival.numbering, arrival.origin
        if given is None or origin.sender is None or not self._watches(origin):
            return arrival
        own = [(run.first, run.first + run.count) for run in given.runs if run.first]
        self._reader = self._reader or 1 + chance.ids.getrandbits(62)
        counts = self._counts
        # Estimate when the batch was sealed. The sender's clock may be ahead, so take the earliest
        # of the sender's, the broker's and our own time. But the broker may lie, so go back at most
        # `CLOCK_SKEW` from the sender's time.
        sealed_ms = min(origin.created_ms, origin.published_ms - counts.skew_ms, clock.now_ms())
        sealed_ms = max(sealed_ms, origin.created_ms - limits.CLOCK_SKEW * 1000)
        first = min(own)[0] if own and not given.again else 0
        sighting = Sighting(
            self._queue,
            origin.sender,
            given.stream,
            given.confirmed if given.again else spans.of((*given.confirmed, *own)),
            first,
            sealed_ms,
            self._stream_began_ms(origin, given.stream, sealed_ms),
            _begins_stream(arrival, first) and origin.published_ms > counts.consumed_ms,
            counts.untouched,
            self._reader,
            counts.since_ms,
            clock.now_ms(),
            whole=self._strict,
        )
        if given.again:
            skipped = (spans.of_bits(run.first, run.skip) for run in given.runs if run.first)
            settled = spans.of(span for some in skipped for span in some)
            # A resent batch may have empty placeholders for messages that need no resending. They
            # are acked without being delivered. Add their sequence numbers to the batch's record
            # (`sighting`), so that they are stored together with the acks of its real messages.
            # Otherwise a worker that shares the Inbox, and checks right after those acks, could
            # find these numbers missing.
            sighting = msgspec.structs.replace(sighting, settled=settled)
            self._note([sighting])
        return arrival._replace(origin=msgspec.structs.replace(origin, sighting=sighting))

    def _stream_began_ms(self, origin: DeliveryInfo, stream: bytes, sealed_ms: int) -> int:
        """Return the earliest time at which the stream can have begun.

        Return 0 if the batch came through an exchange.
        """
        if origin.exchange:
            # The queue may have been bound to the exchange after the stream began, and so never
            # have got the stream's first messages.
            return 0
        said_ms, counts = numbering.began_ms(stream), self._counts
        # We can't see a lead that is shorter than the batch's journey to the broker. A stream that
        # began within such a lead before this receiver started looks newer than the receiver, so
        # messages that a predecessor without this Inbox has handled can be reported as missing.
        lead_ms = max(said_ms, origin.created_ms) - sealed_ms
        if lead_ms > _CLOCK_NOISE_MS and (counts.consumed_ms or not counts.untouched):
            # The sender's clock is ahead. `lead_ms` underestimates by how much, because the batch
            # took time to reach the broker. So assume the largest allowed clock skew. Otherwise the
            # stream could seem to have begun after this receiver started, and the messages that an
            # earlier consumer took would be reported as missing.
            lead_ms = max(lead_ms, limits.CLOCK_SKEW * 1000)
        return said_ms - lead_ms

    def _watches(self, origin: DeliveryInfo) -> bool:
        if self._disabled or not (
            self._strict or self._inbox is not None or self._counts.sees_others
        ):
            return False
        if origin.exchange:
            # A queue doesn't get an exchange's messages while it is not bound to that exchange, so
            # gaps are normal. They are reported only with `whole_stream=True`.
            return self._strict
        return (origin.routing_key or origin.receiver) == self._queue

    def delivering(self, origin: DeliveryInfo, bits: Bitmap) -> None:
        """Note that these messages are being delivered to the application.

        Normally a message counts as arrived once it is settled. On its last delivery attempt it
        counts at once, because the broker makes it a dead letter if the application crashes or
        times out, and it would then seem to be missing.
        """
        last = origin.max_tries is not None and origin.redeliveries + 1 >= origin.max_tries
        if last and not self._strict and origin.sighting is not None:
            self.returning(origin, bits, lambda: None)

    def acked(self, origin: DeliveryInfo, bits: Bitmap, *, stored: bool) -> None:
        """See `acks.NumberListener`."""
        self._note([] if stored else sightings_of([(origin, bits)]))

    def returning(
        self, origin: DeliveryInfo, bits: Bitmap, send: Callable[[], None], *, block: bool = True
    ) -> None:
        """See `acks.NumberListener`."""
        sightings = sightings_of([(origin, bits)])
        self._note(sightings)
        if self.background is not None:
            self.background.store(sightings, send)
            return
        if block and self._inbox is not None:
            # If a transaction is open or the Inbox fails, the next check for gaps stores these
            # sequence numbers instead.
            with suppress(InboxError, UsageError):
                self._inbox.finish((), sightings)
        send()

    def _note(self, sightings: list[Sighting]) -> None:
        self._unsaved += sightings
        if self._due is None:
            self._due = clock.source.monotonic() + GAP_CHECK
            self._wake()

    # --- checking -----------------------------------------------------------------------------

    def stop_timeout(self, seconds: float) -> None:
        """Stop the timeout of missing messages for a while, because the receiver takes none."""
        self._stopped_until = clock.source.monotonic() + seconds

    def next_due(self) -> float | None:
        """Return the seconds until `check` is due, or None if there is nothing to check."""
        return None if self._due is None else max(0.0, self._due - clock.source.monotonic())

    @property
    def needs_last_check(self) -> bool:
        """Whether a receiver that closes should call `check`."""
        # The broker counts each time that the queue delivers to a different consumer (`switches`).
        # Our first delivery raises that count. So if the count differs from the one in the Inbox,
        # we need a last check to store it, even if no check is due. Otherwise the next receiver
        # would conclude that another consumer has taken messages.
        return self._due is not None or self._stored_switches not in (None, self._counts.switches)

    def check(self, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        """Report the gaps that are certain now. `run` runs a coroutine in the client's event loop.

        Raises what `on_gap` raises.
        """
        with self._checking() as steps, suppress(StopIteration):
            step = next(steps)
            while True:
                step = steps.send(run(step))

    async def check_async(self) -> None:
        """Do what `check` does, in the client's event loop."""
        with self._checking() as steps, suppress(StopIteration):
            step = next(steps)
            while True:
                step = steps.send(await step)

    @contextmanager
    def _checking(self) -> Iterator[Steps[None]]:
        self._due = None
        lost: Missing = {}
        again = True

        def steps() -> Steps[None]:
            nonlocal again
            again = yield from self._find(lost)

        try:
            # Both errors can be ignored: a failing Inbox stops the receiver elsewhere, and an open
            # transaction (`UsageError`) ends soon.
            with suppress(InboxError, UsageError):
                yield steps()
        finally:
            if again:
                self._due = clock.source.monotonic() + self._pause
                self._pause = min(_SLOWEST, self._pause * 1.5)
            self._report(lost)

    def _find(self, lost: Missing) -> Steps[bool]:
        """Add the lost messages' numbers to `lost`, and return whether to check again later."""
        # The broker reports whether others have used the queue only when our consumer starts. Until
        # then, just store the sequence numbers that we have seen, and check again later.
        if not (self._counts.since_ms or self._strict):
            yield from self._review(SeenStreams.missing)
            return True
        missing = yield from self._review(self._missing)
        self.reviewed = True
        self._forget_arrived(missing)
        if not missing:
            self._pause = GAP_CHECK
            if (
                self._reader
                and not self._strict
                and clock.source.monotonic() >= self._consumer_check_at
            ):
                # Look for other consumers even while nothing is missing. Otherwise a consumer that
                # was active long ago would be noticed only when a message next goes missing. We
                # would then assume that this consumer had taken the message, and would not report
                # the loss.
                self._consumer_check_at = clock.source.monotonic() + _CONSUMER_CHECK
                if self._counts.sees_others:
                    yield self._counts.look()
            if self._counts.contested:
                yield from self._review(self._restart_unless_shared)
                self._counts.contested = False
            return False
        look: QueueLook | None = yield self._counts.look()
        if look is None and self._strict:
            # The broker has not answered. With `whole_stream=True`, let the timeout for missing
            # messages run anyway. Otherwise a broker could hide a gap by disconnecting whenever it
            # is asked.
            look = QueueLook()
        if look is not None and (suspects := self._overdue(look, missing)):
            yield from self._review(lambda streams: self._close(streams, suspects, look, lost))
            self._counts.contested = False
        return True

    def _missing(self, streams: SeenStreams) -> Missing:
        # `since_ms` is the time from which every message is expected to arrive here. Store it right
        # away, instead of waiting for the first message. Otherwise a backup of the Inbox from
        # before that message would lack the time. After a restore of that backup, an earlier
        # consumer would be assumed to have taken the lost messages.
        streams.since_ms = streams.since_ms or self._began_ms
        if streams.contested and not self.reviewed:
            # An earlier receiver of this Inbox noticed other consumers of the queue. They have
            # probably gone on taking messages since that receiver stopped, so expect only messages
            # sent from now on.
            self._restart_unless_shared(streams)
        if not self._strict and not isinstance(self._inbox, RemoteInbox | None):
            self._compare_switches(streams)
        return streams.missing()

    def _compare_switches(self, streams: SeenStreams) -> None:
        """Detect whether another consumer took messages since this Inbox's last receiver stopped.

        The broker counts a *switch* each time that the queue delivers to a different consumer. This
        method compares that count with the count that the last receiver stored.
        """
        counts = self._counts
        if streams.shared(self._reader, counts.since_ms):
            # Other workers share this Inbox. Deliveries to them raise the broker's count too, so
            # the count can't reveal consumers that don't use this Inbox.
            streams.switches = None
            return
        left = streams.switches
        if not self.reviewed and left is not None and counts.switches_before > left:
            # The queue has delivered to a different consumer since the last receiver stopped, so
            # expect only messages that are sent from now on. We can't be `certain` that this was an
            # outside consumer: it may have been a receiver of this Inbox that was killed before it
            # stored the count.
            streams.restart(clock.now_ms(), certain=False)
        streams.switches = counts.switches
        # `since_ms` is 0 until a numbered message has arrived. Until then the Inbox stores nothing
        # about the queue, so the count is not stored either.
        if streams.since_ms:
            self._stored_switches = streams.switches

    def _forget_arrived(self, missing: Missing) -> None:
        while self._snapshots and not still_missing(self._snapshots[0][1], missing):
            del self._snapshots[0]
            self._empty_since = None
        if not self._snapshots:
            self._snapshots.append((self._waited, missing))
            self._checked_at = clock.source.monotonic()

    def _overdue(self, look: QueueLook, missing: Missing) -> Missing:
        """Return the missing sequence numbers whose messages now count as lost.

        That is the case if the broker reports an empty queue, or if their timeout has passed.
        """
        now = clock.source.monotonic()
        # Unless `whole_stream=True`, the timeout for missing messages must not count time without a
        # connection, or time in which the application blocks. No checks run during such times, so
        # they show as a long interval between two checks. We therefore count each interval only up
        # to a limit.
        passed = max(0.0, now - max(self._checked_at, self._stopped_until))
        timeout = self.timeout
        self._waited += passed if self._strict else min(passed, 2 * _SLOWEST)
        self._checked_at = now
        # Note what is missing now, so that each number has its own timeout. Otherwise one message
        # that arrives late would delay the report of the others.
        if self._waited - self._snapshots[-1][0] >= timeout / _SNAPSHOTS:
            self._snapshots.append((self._waited, missing))
        if look.empty and self._counts.exact:
            return missing
        if not look.empty:
            self._empty_since = None
        elif self._empty_since is None:
            self._empty_since = now
        elif now - self._empty_since >= GAP_INEXACT_COUNTS:
            return self._snapshots[0][1]
        overdue = [numbers for at, numbers in self._snapshots if self._waited - at >= timeout]
        return overdue[-1] if overdue else {}

    def _close(
        self, streams: SeenStreams, suspects: Missing, look: QueueLook, lost: Missing
    ) -> None:
        if self._counts.contested and self._restart_unless_shared(streams):
            return
        found = streams.close(suspects)
        if self._strict or not look.expires:
            lost |= found
        elif found:
            count = sum(map(spans.count, found.values()))
            _log.info("missing messages may have expired", queue=self._queue, messages=count)

    def _restart_unless_shared(self, streams: SeenStreams) -> bool:
        """Stop expecting earlier messages, because other consumers have taken some from the queue.

        Returns True if it has done so. It does nothing, and returns False, if those consumers share
        this Inbox, or if the receiver has `whole_stream=True`.
        """
        shared = isinstance(self._inbox, RemoteInbox)
        if self._strict or shared or streams.shared(self._reader, self._counts.since_ms):
            return False
        if streams.since_ms:
            streams.restart(clock.now_ms())
        return True

    def _review[T](self, change: Callable[[SeenStreams], T]) -> Steps[T]:
        sightings = self._unsaved.copy()
        result: T
        if self._inbox is None:
            self._streams.fold(sightings)
            result = change(self._streams)
        elif isinstance(self._inbox, RemoteInbox):
            result = yield self._inbox.review_async(self._queue, sightings, change)
        else:
            result = self._inbox.review(self._queue, sightings, change)
        del self._unsaved[: len(sightings)]
        return result

    def _report(self, lost: Missing) -> None:
        gaps = [
            MessageGap(
                self._queue,
                sender,
                stream.hex(),
                tuple(range(*span) for span in numbers),
                spans.count(numbers),
            )
            for (sender, stream), numbers in lost.items()
        ]
        # Log all gaps first, because `on_gap` may raise.
        for gap in gaps:
            self.missing += gap.count
            _log.warning(
                "gap: messages that the broker had confirmed have not arrived",
                queue=gap.queue,
                sender=gap.sender,
                stream=gap.stream,
                messages=gap.count,
                numbers=_as_text(gap.numbers),
            )
        if self._options.on_gap is not None:
            for gap in gaps:
                self._options.on_gap(gap)


def _as_text(numbers: tuple[range, ...]) -> str:
    shown = [
        str(each[0]) if len(each) == 1 else f"{each[0]}-{each[-1]}"
        for each in numbers[:_LOGGED_RANGES]
    ]
    return ",".join(shown) + (",..." if len(numbers) > _LOGGED_RANGES else "")
