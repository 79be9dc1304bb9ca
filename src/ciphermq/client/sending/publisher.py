"""Sends sealed batches in order until the broker has stored or refused each.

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

`OrderedPublisher` adds the clock, the connection and the waiting callers.
"""

from __future__ import annotations

import asyncio
import random
from bisect import insort
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple, Self

from ciphermq._common import limits
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.connection.reconnect import Backoff, ReconnectingConnection
from ciphermq.errors import (
    AfterRefusal,
    BatchTooLarge,
    CipherMQError,
    ConnectionLost,
    NoSpace,
    QueueFull,
    Refused,
    RemoteProtocolError,
    Unavailable,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol.cmq2.frames import PublishFrame
from ciphermq.protocol.envelope import has_more_than

SEND_WINDOW_BYTES: Final = 8 * limits.MIB  # limit
"""Bytes of unconfirmed batches above which a sender sends no further one. A batch's time-out runs
while those before it cross the network: these take a minute at 1.1 Mbit/s."""


TEMPORARY: Final = (QueueFull, NoSpace, Unavailable)
"""Refusals after which the same batch may be accepted later."""

OnDone = Callable[[BaseException | None], None]
"""Called once: with None when the broker has stored the batch, otherwise with the reason."""


class PublishStream:
    """The batches of one sender, which stay in order. Streams don't wait for each other."""

    def __init__(self, window: int, on_done: Callable[[], None] | None = None) -> None:
        """`window`: how many batches may be unconfirmed. `on_done` is called when one is done."""
        self._window = window
        self._turn = asyncio.Lock()
        self._done = asyncio.Event()
        self._on_done = on_done
        self.unconfirmed = 0
        """Batches that were sent and are not done."""
        self.unconfirmed_bytes = 0
        """The sum of their sizes."""

    def turn(self) -> Self:
        """For `async with`: waits until the window has capacity for one more batch. Inside the
        block, no other caller seals or sends on this stream."""
        return self

    async def __aenter__(self) -> None:
        await self._turn.acquire()
        try:
            while self.unconfirmed >= self._window or self.unconfirmed_bytes >= SEND_WINDOW_BYTES:
                self._done.clear()
                await self._done.wait()
        except BaseException:
            self._turn.release()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._turn.release()

    async def wait_empty(self) -> None:
        """Wait until no batch is unconfirmed."""
        while self.unconfirmed:
            self._done.clear()
            await self._done.wait()

    def batch_done(self, size: int) -> None:
        """A batch of `size` bytes is confirmed, or never will be."""
        self.unconfirmed -= 1
        self.unconfirmed_bytes -= size
        self._done.set()
        if self._on_done is not None:
            self._on_done()


@dataclass(eq=False, slots=True)
class InFlightBatch:
    """A sealed batch that waits for its confirmation."""

    stream: Hashable
    sealed: bytes
    due_ms: int = 0
    """When the broker may first deliver it; 0: at once."""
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


class _WaitingSender(NamedTuple):
    """The caller that waits for a batch."""

    stream: PublishStream
    on_done: OnDone
    timer: asyncio.TimerHandle | None


class OrderedPublisher:
    """Publishes all of a client's batches, those of each stream in order.

    A client has one, because the broker numbers publishes by connection. It is a
    `reconnect.ConnectionListener`.
    """

    def __init__(self, connection: ReconnectingConnection, max_unconfirmed: int) -> None:
        """`max_unconfirmed`: how many batches, unless the broker allows fewer."""
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._window = PublishWindow(max_unconfirmed)
        self._waiting: dict[InFlightBatch, _WaitingSender] = {}
        self._current: BrokerConnection | None = None
        """The connection of the window's unconfirmed batches."""
        self._next: BrokerConnection | None = None
        """The connection to use once those are answered."""
        self._timer: asyncio.TimerHandle | None = None
        connection.add_listener(self)

    def send(
        self,
        stream: PublishStream,
        sealed: bytes,
        on_done: OnDone,
        *,
        timeout: float | None = None,
        what: str = "the message",
        due_ms: int = 0,
    ) -> InFlightBatch:
        """Send a batch after the earlier ones of its stream, and call `on_done` when it is stored,
        refused for good or abandoned. After `timeout` seconds it is abandoned with an error that
        calls it `what`. The broker delivers it at `due_ms`."""
        batch = InFlightBatch(stream, sealed, due_ms)
        timer = None
        if timeout is not None:
            timer = self._loop.call_later(timeout, self._expire, batch, stream, timeout, what)
        self._waiting[batch] = _WaitingSender(stream, on_done, timer)
        stream.unconfirmed += 1
        stream.unconfirmed_bytes += len(sealed)
        self._window.add(batch)
        if self._window.obstacle(batch) is not None:
            self._loop.call_soon(self._check_obstacles)
        self._send_next()
        return batch

    def abandon(self, batch: InFlightBatch, error: BaseException) -> None:
        """The caller waits no longer: `on_done` gets `error`, and the batch isn't sent again. If it
        was sent already, it may still be stored."""
        self._window.abandon(batch)
        self._done(batch, error)

    def _done(self, batch: InFlightBatch, error: BaseException | None) -> None:
        waiting = self._waiting.pop(batch, None)
        if waiting is None:
            return  # abandoned before
        if waiting.timer is not None:
            waiting.timer.cancel()
        waiting.stream.batch_done(len(batch.sealed))
        waiting.on_done(error)

    def _expire(
        self, batch: InFlightBatch, stream: PublishStream, timeout: float, what: str
    ) -> None:
        reason = f"{what} was not confirmed within {timeout:g} s"
        self.abandon(batch, self.timeout_error(reason, stream, uncertain=batch.maybe_stored))

    def refusal(self, stream: PublishStream | None) -> Refused | None:
        """Why the broker refuses a stream's batches for now; None when it doesn't, or there is no
        connection."""
        return None if self._connection.current is None else self._window.refusal(stream)

    def timeout_error(
        self, reason: str, stream: PublishStream | None, *, uncertain: bool = False
    ) -> CipherMQError:
        """The error after a timeout: `reason`, and what the caller waited for.

        It is the broker's refusal if that is the cause; otherwise, or if it is `uncertain` whether
        the message is or will be stored, `WaitTimeout`.
        """
        connection, refusal = self._connection.current, self.refusal(stream)
        if connection is None:
            return WaitTimeout(f"{reason}: {self._connection.describe()}")
        if refusal is None:
            return WaitTimeout(
                f"{reason}: the broker ({connection.peer}) is connected but has not answered"
            )
        kind = WaitTimeout if uncertain else type(refusal)
        return kind(f"{reason}: the broker refuses it for now: {refusal}")

    def close(self) -> None:
        """Abandon all unconfirmed batches."""
        if self._timer is not None:
            self._timer.cancel()
        for batch in list(self._waiting):
            self.abandon(batch, ConnectionLost("the client was closed before the confirmation"))

    # --- sending --------------------------------------------------------------------------------

    def _send_next(self) -> None:
        """Send all batches that may be sent now."""
        window = self._window
        transport = None if self._current is None else self._current.transport
        if transport is None:
            return
        while window.waiting and transport.open and transport.writable:
            publish = window.next(self._loop.time())
            if publish is None:
                self._set_timer(window.next_time())
                return
            batch = publish.batch
            transport.send(PublishFrame(publish.seq, publish.restart, batch.sealed, batch.due_ms))
        # The next event is `writable` or another connection, so no timer is needed.
        self._set_timer(None)

    def _set_timer(self, due: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if due is None else self._loop.call_at(due, self._send_next)

    # --- called by the connection ---------------------------------------------------------------

    def attach(self, connection: BrokerConnection) -> None:
        """Publish on this connection once the former one has no unanswered batch: otherwise the
        same batch could be on both, and later ones could overtake it."""
        connection.publisher = self
        self._next = connection
        if self._current is not None:
            self._window.pause()
        self._advance()

    def detach(self, connection: BrokerConnection) -> None:
        """Send its unanswered batches again on the next connection."""
        if connection is self._next:
            self._next = None
        if connection is self._current:
            self._current = None
            self._window.disconnect()
            self._advance()

    def ending(self, connection: BrokerConnection) -> None:
        """Nothing to do: `detach` follows."""

    def settled(self, connection: BrokerConnection) -> bool:
        """Whether no batch awaits an answer on that connection."""
        return connection is not self._current or self._window.settled

    def confirmed(self, connection: BrokerConnection, number: int) -> None:
        """All batches up to `number` are stored."""
        if connection is self._current:
            for batch in self._window.confirmed(number):
                self._done(batch, None)
            self._advance()

    def returned(self, connection: BrokerConnection, seq: int, error: Refused) -> None:
        """A batch was not stored."""
        if connection is self._current:
            failed = self._window.returned(seq, error, self._loop.time())
            if failed is not None:
                self._done(failed, error)
            self._advance()

    def writable(self, connection: BrokerConnection) -> None:
        """The connection can take more."""
        del connection
        self._send_next()

    def _advance(self) -> None:
        if self._next is not None and self._window.settled:
            self._current, self._next = self._next, None
            hello = self._current.hello
            self._window.connect(
                hello.max_publish_window or limits.MAX_PUBLISH_WINDOW,
                delays=hello.guarantees.get("delay", False),
                max_plaintext=hello.max_plaintext or limits.COMMON_PLAINTEXT,
            )
            self._check_obstacles()
        self._send_next()

    def _check_obstacles(self) -> None:
        """Abandon the batches that this broker is too old for."""
        connection = self._current
        if connection is None:
            return
        for batch in list(self._waiting):
            if (obstacle := self._window.obstacle(batch)) is not None:
                kind, reason = obstacle
                which = f"the broker ({connection.peer}) is of an older version, which {reason}"
                self.abandon(batch, kind(which))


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
        """Those that are not on the connection, by order."""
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
        """Start on a new connection, whose server allows so many unconfirmed batches: numbers start
        at 1. `delays`: whether it can delay batches. `max_plaintext`: of the largest one that it
        takes."""
        if self._sent:
            raise UsageError("the old connection's batches are neither answered nor lost")
        self._limit = max(1, min(self._max_unconfirmed, max_unconfirmed))
        self._next_seq = 1
        self._refused = self._restart = False
        self._delays, self._max_plaintext = delays, max_plaintext

    def obstacle(self, batch: InFlightBatch) -> tuple[type[CipherMQError], str] | None:
        """The error for a batch that the server is too old for, and why; it is not sent then."""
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
            raise RemoteProtocolError(f"publish {seq} is returned but was not under way")
        self._refused = True
        batch.sent = False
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
