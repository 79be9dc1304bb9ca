"""Decides which unconfirmed batch is sent next, without a clock or a connection.

The broker answers publishes by their numbers, which start again on each connection. `PublishWindow`
numbers the batches on the current connection, and keeps each until it is confirmed or refused for
good. It sends a batch again, always in its old place, in three cases:

* the connection ended: the same bytes go again on the next one. The broker knows a batch by its
  id, so one that had arrived is confirmed again, not stored again;
* a refusal that may pass (a full queue): the batch's stream waits a while, and then goes on with
  it;
* a refusal of an earlier batch: to keep the order, the broker refuses all that follow it on the
  connection until it sees the `restart` flag.

Because of the last case, nothing is sent between a refusal and the answers to all batches that were
unconfirmed with it. After that, everything that came back is in order again, and the flag is true.
"""

from __future__ import annotations

import random
from bisect import insort
from collections.abc import Hashable
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.client.connection.backoff import Backoff
from ciphermq.errors import (
    AfterRefusal,
    BatchTooLarge,
    CipherMQError,
    NoSpace,
    QueueFull,
    Refused,
    RemoteProtocolError,
    Unavailable,
    UsageError,
)
from ciphermq.protocol.envelope import has_more_than

TEMPORARY: Final = (QueueFull, NoSpace, Unavailable)
"""Refusals after which the same batch may be accepted later."""


@dataclass(eq=False, slots=True)
class InFlightBatch:
    """A sealed batch that waits for its confirmation."""

    stream: Hashable
    sealed: bytes
    due_ms: int = 0
    """When the broker may first deliver it; 0: at once."""
    transient: bool = False
    """The broker need not store it. It can't deduplicate it either, so it is sent only once."""
    abandoned: bool = False
    """No caller waits for it any more: it is not sent again."""
    sent: bool = False
    """It was sent, and has not been refused since."""
    unanswered: bool = False
    """A connection ended before the answer. A later refusal doesn't prove that it isn't stored."""
    order: int = field(default=0, init=False)

    @property
    def maybe_stored(self) -> bool:
        """Whether the broker may have stored it."""
        return self.sent or self.unanswered


class NextPublish(NamedTuple):
    """The next batch to send on the connection."""

    seq: int
    restart: bool
    batch: InFlightBatch


@dataclass(slots=True)
class _RefusedStream:
    """A stream whose first batch the broker refuses for now."""

    backoff: Backoff
    error: Refused
    """The last one."""
    until: float = 0.0


class PublishWindow:
    """The unconfirmed batches of one client, across connections. It makes decisions only; `now` is
    an argument."""

    def __init__(self, max_unconfirmed: int, rng: random.Random | None = None) -> None:
        """`max_unconfirmed`: how many batches, unless the server allows fewer."""
        self._max_unconfirmed = max_unconfirmed
        self._limit = 0
        """0: there is no connection to send on."""
        self.waiting: list[InFlightBatch] = []
        """The batches that are not on the connection, by order."""
        self._sent: dict[int, InFlightBatch] = {}
        """By number, ascending."""
        self._next_seq = 1
        self._next_order = 1
        self._refused = False
        """A refusal came: all sent batches must be answered before anything else is sent."""
        self._restart = False
        self._delays = True
        self._max_plaintext = limits.MAX_PLAINTEXT
        self._refused_streams: dict[Hashable, _RefusedStream] = {}
        self._rng = rng

    @property
    def settled(self) -> bool:
        """Whether no batch on the connection awaits an answer."""
        return not self._sent

    @property
    def idle(self) -> bool:
        """Whether there is no batch."""
        return not self._sent and not self.waiting

    def add(self, batch: InFlightBatch) -> None:
        """Add a new batch after all others."""
        batch.order = self._next_order
        self._next_order += 1
        self.waiting.append(batch)

    def abandon(self, batch: InFlightBatch) -> None:
        """No caller waits for `batch` any more. If it isn't on the connection, it is removed at
        once."""
        batch.abandoned = True
        if batch in self.waiting:
            self.waiting.remove(batch)
        self._discard_if_empty(batch.stream)

    def refusal(self, stream: Hashable) -> Refused | None:
        """The broker's last temporary refusal of the stream's first batch; None once it has
        accepted one."""
        refused = self._refused_streams.get(stream)
        return None if refused is None else refused.error

    # --- connections ------------------------------------------------------------------------

    def connect(
        self,
        max_unconfirmed: int,
        *,
        delays: bool = True,
        max_plaintext: int = limits.MAX_PLAINTEXT,
    ) -> None:
        """Start on a new connection, whose server allows the given number of unconfirmed batches:
        numbers start at 1. `delays`: whether it can delay batches. `max_plaintext`: the size of the
        largest batch that it takes."""
        if self._sent:
            raise UsageError("the old connection's batches are neither answered nor lost")
        self._limit = max(1, min(self._max_unconfirmed, max_unconfirmed))
        self._next_seq = 1
        self._refused = self._restart = False
        self._delays, self._max_plaintext = delays, max_plaintext

    def obstacle(self, batch: InFlightBatch) -> tuple[type[CipherMQError], str] | None:
        """The error, and its reason, if the server is too old for a batch.

        Such a batch is not sent.
        """
        if batch.due_ms and not self._delays:
            return Unavailable, "can't delay messages: upgrade it, or send without a delay"
        if has_more_than(batch.sealed, self._max_plaintext):
            return BatchTooLarge, (
                f"takes {self._max_plaintext} bytes at most with headers and framing: upgrade it, "
                "or send less at a time"
            )
        return None

    def pause(self) -> None:
        """Send nothing more on this connection; answers still arrive."""
        self._limit = 0

    def disconnect(self) -> None:
        """The connection has ended: its batches wait for the next one."""
        self._limit = 0
        sent, self._sent = self._sent, {}
        for batch in sent.values():
            batch.unanswered = True
            self._put_back(batch)
            self._discard_if_empty(batch.stream)

    # --- sending ----------------------------------------------------------------------------

    def next(self, now: float) -> NextPublish | None:
        """The next batch to send, which then counts as sent; None when none may be sent."""
        if len(self._sent) >= self._limit or self._refused:
            return None
        for index, batch in enumerate(self.waiting):
            refused = self._refused_streams.get(batch.stream)
            if refused is not None and now < refused.until:
                continue
            if self.obstacle(batch) is not None:
                continue
            del self.waiting[index]
            publish = NextPublish(self._next_seq, self._restart, batch)
            self._sent[self._next_seq] = batch
            self._next_seq += 1
            self._restart = False
            batch.sent = True
            return publish
        return None

    def next_time(self) -> float | None:
        """When a refused stream may be tried again with `next`; None: only an event (an answer, a
        connection, a new batch) changes anything."""
        refused = self._refused_streams
        if not refused or self._refused or len(self._sent) >= self._limit:
            return None
        waiting = {batch.stream for batch in self.waiting}
        return min((refused[stream].until for stream in waiting & refused.keys()), default=None)

    # --- answers ----------------------------------------------------------------------------

    def confirmed(self, number: int) -> list[InFlightBatch]:
        """All batches up to `number` are stored. Removes and returns them."""
        if number >= self._next_seq:
            raise RemoteProtocolError(f"publish {number} is confirmed but was never sent")
        stored = []
        for seq in list(self._sent):
            if seq > number:
                break
            batch = self._sent.pop(seq)
            self._refused_streams.pop(batch.stream, None)
            stored.append(batch)
        self._answered()
        return stored

    def returned(self, seq: int, error: Refused, now: float) -> InFlightBatch | None:
        """Publish `seq` was not stored, because of `error`. Returns the batch if the refusal is
        final; None if it is sent again."""
        batch = self._sent.pop(seq, None)
        if batch is None:
            raise RemoteProtocolError(f"publish {seq} is returned but was not in flight")
        self._refused = True
        batch.sent = False
        batch.unanswered |= error.maybe_stored
        again = isinstance(error, (*TEMPORARY, AfterRefusal))
        if isinstance(error, TEMPORARY):
            refused = self._refused_streams.setdefault(
                batch.stream, _RefusedStream(Backoff(rng=self._rng), error)
            )
            refused.error, refused.until = error, now + refused.backoff.next()
        if again:
            self._put_back(batch)
        self._discard_if_empty(batch.stream)
        self._answered()
        return None if again else batch

    def _answered(self) -> None:
        if self._refused and not self._sent:
            self._refused, self._restart = False, True

    def _discard_if_empty(self, stream: Hashable) -> None:
        """Forget the refusal of a stream without batches: it may never have another."""
        if stream in self._refused_streams:
            batches = chain(self.waiting, self._sent.values())
            if not any(batch.stream == stream for batch in batches):
                del self._refused_streams[stream]

    def _put_back(self, batch: InFlightBatch) -> None:
        if not batch.abandoned:
            insort(self.waiting, batch, key=lambda each: each.order)
