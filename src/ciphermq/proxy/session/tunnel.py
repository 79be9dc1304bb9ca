"""The tunnel between a client and its broker, from OpenOk until both connections are closed.

A `Pump` forwards one direction. Forwarding is nearly all of the proxy's work, so `Pump._readable`
does as little as possible. If the C modules are compiled, a session may start with a C forwarder
(`_relay.c`) for each direction instead. Pumps take over both directions when either forwarder reads
a partial frame or meets backpressure.

The statistics attribute the session's end to the side that ended first. If the broker's connection
is lost, the proxy sends the client a Close with a reason, unless the client has received only part
of a frame. If the client's connection is lost, the broker gets no Close, and only sees its
connection end.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Final

import msgspec

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import AmqpFault
from ciphermq.proxy import compiled, limits
from ciphermq.proxy.admission.rates import RateAlarm, TokenBucket
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.frames import CLASS_CONNECTION, CLOSE, CLOSE_OK, FrameReader, Scanner
from ciphermq.proxy.compiled import MakeRelay, Relay
from ciphermq.proxy.session.deadline import Deadline
from ciphermq.proxy.session.endpoint import (
    BUFFER,
    PACED,
    PAUSED,
    STALLED,
    VIEW,
    WAITING,
    Endpoint,
    discard,
)
from ciphermq.proxy.stats.counts import Ending

_log = get_logger("proxy.session")

_ANY_SIZE: Final = 0xFFFF_FFFF
"""The size limit for content headers from a broker, which is in effect no limit.

A content header can't be split, and RabbitMQ lengthens it each time a message is dead-lettered,
whatever frame size was agreed. Clients accept such headers.
"""


class PumpCounts(msgspec.Struct, frozen=True):
    """The traffic forwarded in one direction."""

    bytes: int
    frames: int
    reads: int
    waited: float = 0.0
    """Seconds spent waiting for the other side to accept data."""

    @property
    def latency(self) -> int:
        """The average time for which one read's data waited to be forwarded, in milliseconds."""
        return round(1000 * self.waited / self.reads) if self.reads else 0


NO_COUNTS: Final = PumpCounts(0, 0, 0)


_LIMITS: Final = limits.AMQP_FRAME, _ANY_SIZE
"""The size limits for data from a broker: one for frames in general, one for content headers."""


def _ignore(_: Ending) -> None:
    pass


def _add(before: PumpCounts, relay: Relay) -> PumpCounts:
    """Return the counts in `before`, plus those of the C forwarder `relay`."""
    size, frames, reads, _ = relay.counts()
    return PumpCounts(before.bytes + size, before.frames + frames, before.reads + reads)


class Tunnel:
    """Forwards bytes in both directions between a client and its broker.

    The callback `on_end` must close the sockets that are still open.
    """

    __slots__ = (
        "_close_seconds", "_deadline", "_how", "_number", "_on_end", "_pumps", "_received",
        "_relays", "_sent", "_vhost", "broker", "client", "closing",
    )  # fmt: skip

    def __init__(
        self,
        client: Endpoint,
        broker: Endpoint,
        deadline: Deadline,
        close_seconds: float,
        on_end: Callable[[Ending], None],
        *,
        number: int,
        vhost: str,
        received: PumpCounts = NO_COUNTS,
        sent: PumpCounts = NO_COUNTS,
    ) -> None:
        """Prepare to forward between `client` and `broker`, which begins with `start`.

        `on_end` is called when the session ends. `number` and `vhost` identify the session in the
        log. `received` and `sent` are the traffic counts from the client's handshake.
        """
        self.client = client
        self.broker = broker
        self._received = received
        self._sent = sent
        self._relays: tuple[Relay, Relay] | None = None
        self._pumps: tuple[Pump, Pump] | None = None
        self.closing = False
        """Whether the tunnel is closing."""
        self._deadline = deadline
        self._close_seconds = close_seconds
        self._on_end = on_end
        self._number = number
        self._vhost = vhost
        self._how: Ending = "graceful"

    @property
    def to_broker(self) -> Pump:
        """The `Pump` that forwards the client's bytes in Python.

        If C code has forwarded the bytes so far, reading this property switches to Python.
        """
        return (self._pumps or self._make_pumps())[0]

    @property
    def to_client(self) -> Pump:
        """The `Pump` that forwards the broker's bytes in Python.

        If C code has forwarded the bytes so far, reading this property switches to Python.
        """
        return (self._pumps or self._make_pumps())[1]

    def counts(self) -> tuple[PumpCounts, PumpCounts]:
        """Return the counts of the traffic from the client and of the traffic to the client."""
        if self._relays is not None:
            to_broker, to_client = self._relays
            return _add(self._received, to_broker), _add(self._sent, to_client)
        if self._pumps is not None:
            return self._pumps[0].counts, self._pumps[1].counts
        return self._received, self._sent

    def start(self, to_client: bytes, to_broker: bytes) -> None:
        """Start forwarding, beginning with the bytes that either side has already sent."""
        if (
            compiled.relay is not None
            and self._pumps is None  # no feature, such as a rate limit, has required Python yet
            and to_client == methods.OPEN_OK
            and not to_broker
            and self.client.is_plain()
            and self.broker.is_plain()
        ):
            self._start_relays(compiled.relay)
            return
        # The handshake has already counted the client's early bytes. Subtract them, because
        # forwarding them counts them again.
        self.to_broker.bytes -= len(to_broker)
        self.to_client.start(to_client)
        if not self.closing:
            self.to_broker.start(to_broker)

    # --- relays -------------------------------------------------------------------------------

    def _start_relays(self, relay: MakeRelay) -> None:
        """Send the client OpenOk, and let the C code (`_relay.c`) forward all that follows."""
        sent, client, broker, first = self._sent, self.client, self.broker, methods.OPEN_OK
        self._sent = PumpCounts(sent.bytes + len(first), sent.frames + 1, sent.reads + 1)
        most, on_other = limits.PROXY_SMALL_BUFFER, self._on_relay_read
        size = limits.AMQP_FRAME
        to_broker = relay(client.fd, broker.fd, BUFFER, most, size, size, on_other)
        to_client = relay(broker.fd, client.fd, BUFFER, most, *_LIMITS, on_other)
        self._relays = to_broker, to_client
        broker.on_readable(to_client)
        accepted = client.write(first)
        client.on_readable(to_broker)
        if not accepted:
            self.to_client.stall()

    def _on_relay_read(self, relay: Relay, size: int, sent: int | None) -> None:
        """Handle a read that the C forwarder (`_relay.c`) has left to Python.

        The C code does so in three cases: the data contained a Close or CloseOk, it could not
        forward all of the data, or the stream has ended.
        """
        if self._relays is None:
            return
        to_broker, to_client = self._relays
        # The C code has forwarded everything, and reports the read only because it contained a
        # Close or CloseOk.
        if size == sent:
            if relay is to_client or to_client.counts()[3]:
                self._deadline.set(self._close_seconds, "CloseOk")
        elif size > 0:
            (self.to_broker if relay is to_broker else self.to_client).finish_relay_read(size, sent)
        else:
            source = self.client if relay is to_broker else self.broker
            if size:
                source.error = source.error or OSError(-size, os.strerror(-size))
            if to_broker.counts()[3] or to_client.counts()[3]:
                self._on_end("graceful")
            else:
                self.on_eof(self.to_broker if relay is to_broker else self.to_client)
                source.pause_reading(WAITING)

    def _make_pumps(self) -> tuple[Pump, Pump]:
        """Create the Python forwarders for both directions, which take over from any C ones."""
        loop = asyncio.get_running_loop()
        received, sent = self.counts()
        to_broker = Pump(self.client, self.broker, self, loop, received)
        to_client = Pump(self.broker, self.client, self, loop, sent, _ANY_SIZE)
        self._pumps = to_broker, to_client
        relays, self._relays = self._relays, None
        if relays is not None:
            to_broker.follow(relays[0])
            to_client.follow(relays[1])
        return self._pumps

    # --- commands -----------------------------------------------------------------------------

    def pause(self) -> None:
        """Stop reading from both sides."""
        self.client.pause_reading(PAUSED)
        self.broker.pause_reading(PAUSED)

    def pause_client(self) -> None:
        """Stop reading from the client; still forward what the broker sends."""
        self.to_broker.pause()

    def resume(self) -> None:
        self.to_broker.resume()
        self.client.resume_reading(PAUSED)
        self.broker.resume_reading(PAUSED)

    def send_heartbeat(self) -> None:
        """Send the broker a heartbeat for a paused client, whose own heartbeats are not read."""
        if self.to_broker.scanner.between and not self.closing:
            self.broker.write(methods.HEARTBEAT_FRAME)

    def close(self, reply: int, text: str, *, timed: bool = True) -> None:
        """Close the client's connection and then the broker's, as `GracefulClose` describes.

        If `timed` is false, the client's answer has no timeout, and the caller must end the session
        if no answer comes.
        """
        if not self.closing:
            self._begin_end("graceful")
            if not timed:
                self._deadline.clear()
            self.to_client.finish(methods.close(reply, text), self._wait_for_client)

    def disconnect_broker(self, text: str) -> None:
        """Close the broker's connection at once, and send the client a Close 320."""
        if not self.closing:
            self._begin_end("graceful")
            self._close_without_broker(methods.CONNECTION_FORCED, text)

    def end(self) -> None:
        """End the session now. The statistics count it under the reason recorded earlier."""
        self._on_end(self._how)

    def forget_session(self) -> None:
        """Drop all references to the ended session, so that it is freed at once without the garbage
        collector."""
        self._relays = self._pumps = None
        self._on_end = _ignore

    # --- events of the pumps ------------------------------------------------------------------

    def on_rate_alarm(self, rate: int) -> None:
        _log.warning("Data Rate Alarm", vhost=self._vhost, session=self._number, rate=rate)

    def on_close_method(self, pump: Pump) -> None:
        """Handle the first Close or CloseOk that `pump` has forwarded.

        There is no timeout for the answer to a client's Close: a broker that is out of memory reads
        the Close, and the messages before it, only when it has memory again.
        """
        if not self.closing:
            if pump is self.to_client or self.to_client.scanner.closing:
                self._deadline.set(self._close_seconds, "CloseOk")
        elif pump is self.to_client and pump.scanner.closing == CLOSE_OK:
            self.end()

    def on_eof(self, pump: Pump) -> None:
        """Handle the end of the stream that `pump` reads from.

        All of that stream's bytes have been forwarded or buffered by now.
        """
        if self.closing:
            self._on_eof_while_closing(pump)
        elif self.to_broker.scanner.closing or self.to_client.scanner.closing:
            if not pump.sink.unsent:
                self._on_end("graceful")
                return
            self._begin_end("graceful")
            self._flush_and_end(pump.sink)
        elif pump is self.to_broker:
            self._begin_end("client")
            self._flush_and_end(pump.sink)
        else:
            self._begin_end("broker")
            reason = f": {self.broker.error.strerror}" if self.broker.error else ""
            self._close_without_broker(
                methods.CONNECTION_FORCED,
                f"CONNECTION_FORCED - the broker ended the connection{reason}",
            )

    def on_fault(self, pump: Pump, fault: AmqpFault) -> None:
        """Handle an invalid frame from the pump's source. The frames before it have been
        forwarded.
        """
        peer = "client" if pump is self.to_broker else "broker"
        _log.warning(f"{peer} broke the protocol", session=self._number, reason=str(fault))
        if self.closing:
            self.end()
        elif pump is self.to_broker:
            self._begin_end("client")
            self.to_client.finish(methods.close(fault.reply, str(fault)), self._discard_client)
        else:
            self._begin_end("broker")
            self._close_without_broker(
                methods.INTERNAL_ERROR,
                f"INTERNAL_ERROR - the broker sent a malformed frame: {fault}",
            )

    # --- closing ------------------------------------------------------------------------------

    def _begin_end(self, how: Ending) -> None:
        """Enter the closing phase, and set one timeout for the whole phase."""
        self.closing, self._how = True, how
        self.resume()
        self._deadline.set(self._close_seconds, "the end of the connection")

    def _flush_and_end(self, connection: Endpoint) -> None:
        """End the session once the connection has sent its buffered bytes, or at the timeout."""
        if connection.unsent:
            connection.on_drained(self.end)
        else:
            self.end()

    def _close_without_broker(self, reply: int, text: str) -> None:
        """Close the broker's connection, and then end the client's.

        The client gets a Close method first, unless it has received only part of a frame.
        """
        self.broker.close()
        if self.to_client.broken or not self.to_client.scanner.between:
            _log.warning("client disconnected within a frame", session=self._number, reason=text)
            self._flush_and_end(self.client)
            return
        self.client.write(methods.close(reply, text))
        discard(self.client, self.end)

    def _discard_client(self) -> None:
        self.broker.close()
        discard(self.client, self.end)

    def _wait_for_client(self) -> None:
        GracefulClose(self.to_broker, self._on_client_closed).start()

    def _on_client_closed(self, clean: bool) -> None:
        """Close the broker's connection, now that the client has answered the Close or left."""
        self.client.close()
        if clean and not self.broker.closed:
            self._deadline.set(self._close_seconds, "the broker's CloseOk")
            self.broker.write(methods.close(methods.OK, "OK"))
        else:
            self.end()

    def _on_eof_while_closing(self, pump: Pump) -> None:
        if pump is self.to_broker or self.client.closed:
            self.end()
            return
        self.broker.close()
        # If the broker's stream ended inside a frame, the proxy could not send its Close to the
        # client, and no answer will come. So end the session.
        if not self.to_client.dropping:
            self._flush_and_end(self.client)


class Pump:
    """Forwards one direction of a session, from `source` to `sink`, and counts the traffic."""

    __slots__ = (
        "_close_seen", "_last", "_loop", "_on_finished", "_pausing", "_read_size", "_resume_timer",
        "_stalled_since", "_tunnel", "_waited", "broken", "bytes", "dropping", "rate_alarm",
        "rate_limit", "reads", "scanner", "sink", "source",
    )  # fmt: skip

    def __init__(
        self,
        source: Endpoint,
        sink: Endpoint,
        tunnel: Tunnel,
        loop: asyncio.AbstractEventLoop,
        before: PumpCounts = NO_COUNTS,
        header_limit: int = 0,
    ) -> None:
        """Prepare to forward from `source` to `sink`. `before` holds the traffic counts so far.

        Content header frames may be as large as `header_limit`, if that exceeds the usual frame
        size.
        """
        self.source = source
        self.sink = sink
        self.scanner = Scanner(header_limit=header_limit)
        self.bytes, self.scanner.frames, self.reads = before.bytes, before.frames, before.reads
        self.rate_limit: TokenBucket | None = None
        self.rate_alarm: RateAlarm | None = None
        self.dropping = False
        """Whether received bytes are only scanned, and no longer forwarded."""
        self.broken = False
        """Whether `sink` got only part of a frame, so that no further frame can be sent to it."""
        self._tunnel = tunnel
        self._loop = loop
        self._close_seen = False
        self._read_size = limits.PROXY_BUFFER
        self._last = b""
        self._on_finished: Callable[[], None] | None = None
        self._resume_timer: asyncio.TimerHandle | None = None
        self._pausing = False
        self._waited = 0.0
        self._stalled_since = 0.0
        """When the sink stopped accepting bytes; 0 while it accepts them."""

    @property
    def waited(self) -> float:
        """The total seconds for which the pump has waited for the sink to accept bytes."""
        if not self._stalled_since:
            return self._waited
        return self._waited + self._loop.time() - self._stalled_since

    @property
    def counts(self) -> PumpCounts:
        return PumpCounts(self.bytes, self.scanner.frames, self.reads, self.waited)

    def start(self, first: bytes = b"") -> None:
        """Start reading. `first` holds bytes that were already read from the source."""
        self.source.on_readable(self._readable)
        if first:
            self.bytes += len(first)
            self.reads += 1
            for at in range(0, len(first), len(BUFFER)):
                part = first[at : at + len(BUFFER)]
                VIEW[: len(part)] = part
                if not self._forward(len(part)):
                    return

    def follow(self, relay: Relay) -> None:
        """Take over reading from the C forwarder `relay`, which has forwarded only whole frames."""
        self.scanner.closing = relay.counts()[3]
        self._close_seen = self.scanner.closing != 0
        self.source.on_readable(self._readable)

    def finish_relay_read(self, size: int, sent: int | None) -> None:
        """Finish forwarding `size` bytes that the C forwarder has read into the buffer and counted.

        `sent` is how many of them it has sent, a negative errno if sending failed, or None if it
        has not tried.
        """
        if sent is None:
            self._forward(size)
            return
        self.scanner.scan(BUFFER, size)
        accepted = self.sink.write(VIEW[max(0, sent) : size])
        # If the C code failed to send, record its error. That error says more than the one from the
        # `write` above, which was the second attempt on a broken socket.
        if sent < 0:
            self.sink.error = OSError(-sent, os.strerror(-sent))
        if not accepted:
            self.stall()
        if self.scanner.closing and not self._close_seen:
            self._close_seen = True
            self._tunnel.on_close_method(self)

    def set_rate_limit(self, rate_limit: TokenBucket | None) -> None:
        """Limit the bytes forwarded per second from now on."""
        self.rate_limit = rate_limit
        if not self._pausing:
            self._read_size = rate_limit.read_size if rate_limit else limits.PROXY_BUFFER
        # Cancel any wait that the old rate limit has imposed, because its length doesn't suit the
        # new limit.
        if self._resume_timer is not None:
            self._resume_timer.cancel()
            self._resume_timer = None
        self.source.resume_reading(PACED)

    def pause(self) -> None:
        """Stop reading after the current frame, until `resume`."""
        self._pausing = True
        self._pause_between_frames()

    def resume(self) -> None:
        if self._pausing:
            self._pausing = False
            self._read_size = self.rate_limit.read_size if self.rate_limit else limits.PROXY_BUFFER
            self.source.resume_reading(PAUSED)

    def _pause_between_frames(self) -> None:
        if self.scanner.between:
            self.source.pause_reading(PAUSED)
        else:
            # Read no further than the end of the current frame. Until the frame's size is known,
            # that means one byte at a time, for at most ten bytes.
            self._read_size = self.scanner.missing or 1

    def finish(self, last: bytes, on_finished: Callable[[], None]) -> None:
        """Send `last` to the sink between two frames, then call `on_finished`. Drop all bytes that
        are received after that."""
        if self.dropping:
            return
        if self.scanner.between and not self.broken:
            self.dropping = True
            self.sink.write(last)
            on_finished()
            return
        self._last, self._on_finished = last, on_finished

    def _readable(self) -> None:
        try:
            size = self.source.receive(self._read_size)
        except AmqpFault as fault:  # only an encrypting endpoint parses frames and raises this
            self._stop_at(fault)
            return
        if not size:
            if size is not None:
                self._tunnel.on_eof(self)
                # Stop reading from the ended stream, because `on_eof` may have left the connection
                # open.
                self.source.pause_reading(WAITING)
            return
        self.reads += 1
        self.bytes += size
        self._forward(size)

    def _forward(self, size: int) -> bool:
        """Forward what is in the buffer; return whether the session continues."""
        scanner = self.scanner
        try:
            scanner.scan(BUFFER, size)
        except AmqpFault as fault:
            self._on_fault(fault)
            return False
        if self._on_finished is not None:
            self._forward_last(size)
        elif not self.dropping and not self.sink.write(VIEW[:size]):
            self.stall()
        if scanner.closing and not self._close_seen:
            self._close_seen = True
            self._tunnel.on_close_method(self)
        if self._pausing:
            self._pause_between_frames()
        if self.rate_alarm is not None and self.rate_alarm.exceeds(size, self._loop.time()):
            self._tunnel.on_rate_alarm(self.rate_alarm.rate)
        if self.rate_limit is not None and (
            delay := self.rate_limit.delay_after(size, self._loop.time())
        ):
            self.source.pause_reading(PACED)
            self._resume_timer = self._loop.call_later(delay, self.source.resume_reading, PACED)
        return True

    def stall(self) -> None:
        """Apply backpressure: read nothing until the sink has accepted what was written."""
        self.source.pause_reading(STALLED)
        self._stalled_since = self._stalled_since or self._loop.time()
        self.sink.on_drained(self._on_drained)

    def _on_drained(self) -> None:
        self._waited, self._stalled_since = self.waited, 0.0
        self.source.resume_reading(STALLED)

    def _on_fault(self, fault: AmqpFault) -> None:
        good = self.scanner.good
        if good > 0 and not self.dropping:
            self.sink.write(VIEW[:good])
        self.broken = good < 0
        self._stop_at(fault)

    def _stop_at(self, fault: AmqpFault) -> None:
        self.dropping = True
        self.source.pause_reading(WAITING)
        self._tunnel.on_fault(self, fault)

    def _forward_last(self, size: int) -> None:
        whole = size - self.scanner.tail
        if whole < 0:  # the frame has not ended yet
            self.sink.write(VIEW[:size])
            return
        on_finished, self._on_finished = self._on_finished, None
        self.dropping = True
        self.sink.write(VIEW[:whole])
        self.sink.write(self._last)
        if on_finished is not None:
            on_finished()


class GracefulClose:
    """Forwards what a client still sends after the proxy's Close, up to the client's CloseOk.

    ::

        client                     proxy                      broker
           │ ◄────────── Close ───── │                           │      between two frames
           │ ─ frames in flight ───► │ ─── forwarded ──────────► │
           │ ──────── CloseOk ─────► │                           │
                                     │ ──────── Close ─────────► │      it has received all frames
                                     │ ◄─────── CloseOk ──────── │

    So the broker receives everything that the client published before the client saw the proxy's
    Close.
    """

    def __init__(self, pump: Pump, on_closed: Callable[[bool], None]) -> None:
        """Take over from `pump`, which has forwarded the client's bytes until now.

        `on_closed` is called when the client has answered or disconnected. Its argument says
        whether the broker has received only whole frames, so that a Close can be sent to it.
        """
        self._scanner = pump.scanner
        self._client = pump.source
        self._broker = pump.sink
        self._frames = FrameReader()
        self._forwarded, self._missing = pump.scanner.begun, pump.scanner.missing
        """The state of a frame that was only partly forwarded when the closing began.

        If too few bytes were forwarded to tell the frame's size, `_forwarded` holds those bytes.
        Otherwise `_missing` is the number of bytes still to come.
        """
        self._frames.feed(self._forwarded)
        self._on_closed = on_closed

    def start(self) -> None:
        self._client.on_readable(self._readable)

    def _readable(self) -> None:
        size = self._client.receive()
        if size is None:
            return
        if not size:
            self._end(clean=not self._missing and not self._forwarded)
            return
        rest = min(size, self._missing)
        if rest:
            self._missing -= rest
            self._forward(VIEW[:rest])
        self._frames.feed(VIEW[rest:size])
        try:
            self._forward_frames()
        except AmqpFault:
            self._end(clean=False)

    def _forward_frames(self) -> None:
        while (frame := self._frames.next()) is not None:
            forwarded, self._forwarded = self._forwarded, b""
            of, method = frame.method
            if of == CLASS_CONNECTION and not frame.channel and method in (CLOSE, CLOSE_OK):
                if method == CLOSE:  # both sides have sent Close
                    self._client.write(methods.CLOSE_OK)
                self._end(clean=not forwarded)
                return
            self._scanner.frames += 1
            self._forward(frame.raw[len(forwarded) :])

    def _forward(self, data: bytes | memoryview) -> None:
        if not self._broker.write(data):
            self._client.pause_reading(STALLED)
            self._broker.on_drained(lambda: self._client.resume_reading(STALLED))

    def _end(self, *, clean: bool) -> None:
        self._client.pause_reading(WAITING)
        self._on_closed(clean)
