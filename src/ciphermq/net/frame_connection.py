"""A connection that carries frames, and the part that it shares with the line-based protocol of
1.x.

Everything sent in one iteration of the event loop is written together, so that small pieces share
TLS records and packets. A frame that may wait is written with the next one that may not. While too
much waits for a peer that does not read, nothing is read from it either. One timer checks all
timeouts, and `on_lost` is called once, with the reason.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from ciphermq.errors import CipherMQError, ConnectionLost, TransportError, WaitTimeout, refusal
from ciphermq.net.options import LinkOptions
from ciphermq.net.tls_connection import TlsConnection
from ciphermq.wire.cmq2.frames import Close, Error, Frame, Hello, Ok, Ping, Reconnect
from ciphermq.wire.cmq2.machine import Buffer, Cmq2Machine, ConnectionState, Role, encode
from ciphermq.wire.tls import CHUNK
from ciphermq.wire.tls_errors import where_to_look

_SMALL: Final = 16 * 1024
"""A socket that is ready for writing accepts this much at once."""

OnLost = Callable[[CipherMQError | None], None]


def ignore(*_: object) -> None:
    """The callback until a session attaches its own."""


class _FrameParser(Protocol):
    """Parses a stream of bytes."""

    @property
    def mid_frame(self) -> bool:
        """Whether a frame is incomplete."""

    def get_buffer(self) -> memoryview:
        """Buffer for the next bytes."""

    def buffer_updated(self, nbytes: int) -> None:
        """`nbytes` bytes were written into the buffer."""


class MessageConnection(ABC):
    """A `ProtocolHandler` on a `TlsConnection`, for any protocol. Only the event loop's thread may
    use it.

    A subclass calls `tls.attach(self)` at the end of its `__init__`.
    """

    def __init__(self, tls: TlsConnection, machine: _FrameParser, options: LinkOptions) -> None:
        self.options = options
        self.peer = tls.peer
        """The peer's ``host:port``."""
        self.peer_certificate = tls.peer_certificate
        """In DER."""
        self._tls = tls
        self.get_buffer = machine.get_buffer
        self.buffer_updated = machine.buffer_updated
        self._on_lost: OnLost = ignore
        self._on_writable: Callable[[], None] = ignore
        self._loop = asyncio.get_running_loop()
        self._keepalive = Keepalive(options, tls.peer_name, self._loop.time())
        self._ticker = self._loop.call_later(options.tick, self._tick)
        self._closer: asyncio.TimerHandle | None = None
        self._reason: CipherMQError | None = None
        self._lost = False
        self._pieces: list[Buffer] = []
        self._queued = 0
        self._flush_due = False
        self._flush_timer: asyncio.TimerHandle | None = None
        """For what may wait."""
        self._paused = False
        self._stopped = False

    # --- for subclasses ---------------------------------------------------------------------

    @abstractmethod
    def received(self) -> None:
        """All received bytes are processed: give the session the complete frames."""

    @abstractmethod
    def close(self, reason: str = "", code: str = "") -> None:
        """End the connection in order."""

    @abstractmethod
    def _key_limit_reached(self, records: int) -> None:
        """Replace or end the connection: its TLS keys have encrypted `options.tls_records` or more,
        and AES-GCM does not allow many more."""

    @abstractmethod
    def _end_reason(self, error: BaseException | None) -> CipherMQError | None:
        """Why the connection ended; `error` is the TLS connection's reason."""

    @abstractmethod
    def _tick(self) -> None:
        """Check the timeouts, then call `_tick_again`."""

    # --- sending ----------------------------------------------------------------------------

    @property
    def writable(self) -> bool:
        """Whether less than the high-water mark waits to be written."""
        return self._tls.writable and self._queued < self.options.write_high_water

    @property
    def behind(self) -> bool:
        """Whether so much waits to be written that this side should answer no more requests."""
        if self.writable or self._lost:
            return False
        return self._queued + self._tls.unsent > self.options.most_untaken

    def _write(self, pieces: Iterable[Buffer], size: int, patience: float = 0.0) -> None:
        """Write `pieces`, of `size` bytes in all, together with the others of this iteration of the
        loop, or with the next ones within `patience` seconds."""
        with self._tls.lock:
            self._pieces += pieces
            self._queued += size
        if self._flush_due:
            return
        if not patience:
            self._flush_due = True
            self._loop.call_soon(self._flush)
        elif self._flush_timer is None:
            self._flush_timer = self._loop.call_later(patience, self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        if self._lost or not self._pieces:
            return
        tls = self._tls
        was_full = self._queued >= self.options.write_high_water
        with tls.lock:
            pieces, self._pieces, self._queued = self._pieces, [], 0
            tls.write(coalesce(pieces))
        if tls.records >= self.options.tls_records:
            self._key_limit_reached(tls.records)
        if was_full and tls.writable:
            self._drained()

    # --- while the event loop is blocked ----------------------------------------------------

    def _send_from_thread(self, data: Buffer) -> None:
        """From another thread: send `data`, after the waiting bytes if they are few."""
        tls = self._tls
        with tls.lock:
            waiting = self._pieces if self._queued <= _SMALL else []
            if tls.exchange(b"".join([*waiting, data])) and waiting:
                self._pieces, self._queued = [], 0

    # --- the end ----------------------------------------------------------------------------

    def fail(self, error: CipherMQError) -> None:
        """End the connection because of `error`. `on_lost` gets the error, and so does the peer if
        its protocol has errors."""
        if self._reason is None:
            self._reason = error
        self.close(str(error), error.code)

    def abort(self, error: CipherMQError | None = None) -> None:
        """End the connection now, without sending the rest; `on_lost` gets `error`."""
        self._tls.abort(error)

    def _abort_later(self, error: CipherMQError) -> None:
        """`abort` after `options.linger`, unless the connection has ended by then."""
        self._closer = self._loop.call_later(self.options.linger, self.abort, error)

    # --- receiving --------------------------------------------------------------------------

    def pause_reading(self) -> None:
        """Stop reading; TCP then slows the peer down."""
        self._read(paused=True, stopped=self._stopped)

    def resume_reading(self) -> None:
        """The reverse of `pause_reading`."""
        self._read(paused=False, stopped=self._stopped)

    def _read(self, *, paused: bool, stopped: bool) -> None:
        """Read, unless the session has `paused` the connection or it has `stopped` itself."""
        before = self._paused or self._stopped
        self._paused, self._stopped = paused, stopped
        if (paused or stopped) == before:
            return
        if before:
            self._tls.resume_reading()
        else:
            self._tls.pause_reading()
        self._keepalive.reading(self._loop.time(), on=before)

    # --- called by the TLS connection -------------------------------------------------------

    def resume_writing(self) -> None:
        if self.writable:
            self._drained()

    def _drained(self) -> None:
        """`writable` has become True."""
        self._read(paused=self._paused, stopped=False)
        self._on_writable()

    def lost(self, error: BaseException | None) -> None:
        for timer in (self._ticker, self._closer, self._flush_timer):
            if timer is not None:
                timer.cancel()
        self._lost = True
        self._pieces = []
        self._on_lost(self._end_reason(error))

    # --- time-outs --------------------------------------------------------------------------

    def _check_timeouts(self, *, hello_received: bool) -> bool:
        """Check the timeouts; returns False after ending the connection because of one."""
        tls = self._tls
        error = self._keepalive.check(
            self._loop.time(), hello_received=hello_received, sent=tls.sent, unsent=tls.unsent
        )
        if error is not None:
            self.abort(error)
        return error is None

    def _tick_again(self) -> None:
        self._ticker = self._loop.call_later(self.options.tick, self._tick)


# A connection ends in one of these ways, and `on_lost` gets the reason: both sides sent CLOSE (no
# error); the peer or the network ended it; the peer broke the protocol, was silent, took too long
# to send a frame, or read nothing.


OnFrame = Callable[[Frame], None]

_OWN_REQUEST: Final = 0
"""Request id of the connection's own PINGs, whose answers the session doesn't see."""

_KEEPALIVE_PING: Final = b"".join(encode(Ping(request=_OWN_REQUEST)))

_BLOCKED: Final = 0.25
"""An event loop that is late by this part of a heartbeat counts as blocked."""

_HANDLED_HERE: Final = frozenset({Ping, Ok, Hello, Close, Error})
_MAX_REASON: Final = 4096


class FrameConnection(MessageConnection):
    """A connection that carries frames. Only the event loop's thread may use it."""

    def __init__(self, tls: TlsConnection) -> None:
        """`tls` must have finished its handshake."""
        self._machine = Cmq2Machine(tls.role, tls.buffers.scratch)
        super().__init__(tls, self._machine, tls.options)
        self.role = tls.role
        self.protocol = tls.protocol
        """The protocol that both sides agreed on (ALPN)."""
        self.hello: Hello | None = None
        """The peer's HELLO, once it has come."""
        self.url = ""
        """The URL of this one server, where `dial` has connected to it."""
        self._on_frame: OnFrame = ignore
        self.owed: Callable[[], bool] = lambda: False
        """Whether the peer owes answers; called regularly."""
        self._replacing = False
        self._ticked = time.monotonic()
        tls.attach(self)

    def attach(
        self, on_frame: OnFrame, on_lost: OnLost, on_writable: Callable[[], None] | None = None
    ) -> None:
        """Set the callbacks for frames, for the end, and for `writable` becoming True.

        `on_frame` gets all frames but the connection's own heartbeats. `on_lost` is called once,
        with the reason, or with None when both sides closed in order.
        """
        self._on_frame, self._on_lost = on_frame, on_lost
        self._on_writable = on_writable or ignore

    # --- sending ----------------------------------------------------------------------------

    @property
    def open(self) -> bool:
        """Whether this side can still send all that its role allows."""
        return not self._lost and self._machine.ours is ConnectionState.OPEN

    def send(self, frame: Frame, *, patience: float = 0.0) -> None:
        """Write `frame` together with all others of this iteration of the loop, or with the next
        one that is sent within `patience` seconds; never blocks.

        Does nothing once this side has closed or the connection is lost, which can happen at any
        time. Raises `LocalProtocolError` for a frame that this side may not send now.
        """
        if self._lost or self._machine.ours is ConnectionState.CLOSED:
            return
        pieces = self._machine.send(frame)
        self._write(pieces, sum(map(len, pieces)), patience)

    # --- the end ----------------------------------------------------------------------------

    def close(self, reason: str = "", code: str = "") -> None:
        """Send CLOSE, with an error's `code` if there is one, and end once the peer has sent its
        own.

        Frames that the peer sent before its CLOSE still arrive. The connection ends after
        `options.linger` in any case. Idempotent.
        """
        if self._lost or self._machine.ours is ConnectionState.CLOSED:
            return
        self.send(Close(reason=reason[:_MAX_REASON], code=code))
        self._abort_later(
            ConnectionLost(
                f"{self._tls.peer_name} did not close its side within {self.options.linger:g} s"
            )
        )
        self._end_if_both_closed()

    async def wait_closed(self) -> None:
        await self._tls.wait_closed()

    def _end_if_both_closed(self) -> None:
        machine = self._machine
        if machine.ours is ConnectionState.CLOSED and machine.theirs is ConnectionState.CLOSED:
            self._flush()
            self._tls.close()

    def _key_limit_reached(self, records: int) -> None:
        """Request a replacement, and end the connection if none is made."""
        if not self._replacing:
            self._replacing = True
            frame = Reconnect(reason="this connection has reached the limit of its TLS keys")
            if self.role is Role.CLIENT:
                self._on_frame(frame)
            elif self.open:
                self.send(frame)
        elif records >= 2 * self.options.tls_records:
            peer_name = self._tls.peer_name
            self.abort(
                ConnectionLost(
                    f"{peer_name} reached the limit of its TLS keys and did not reconnect"
                )
            )

    # --- receiving --------------------------------------------------------------------------

    def _handle(self, frame: Frame) -> None:
        """Handle a frame that concerns the connection itself."""
        if isinstance(frame, Ping):
            self.send(Ok(request=frame.request))
            return
        if isinstance(frame, Ok) and frame.request == _OWN_REQUEST:
            return
        if isinstance(frame, Hello):
            self.hello = frame
        elif isinstance(frame, Close):
            if frame.code and self._reason is None:
                self._reason = refusal(frame.code, frame.reason)
            self._end_if_both_closed()
        elif isinstance(frame, Error) and frame.request == _OWN_REQUEST and self._reason is None:
            self._reason = refusal(frame.code, frame.message)
        self._on_frame(frame)

    def received(self) -> None:
        machine = self._machine
        frames = machine.events()
        self._keepalive.received_data(
            self._loop.time(), frames=bool(frames), mid_frame=machine.mid_frame
        )
        for frame in frames:
            if type(frame) in _HANDLED_HERE:
                self._handle(frame)
            else:
                self._on_frame(frame)
        if (fault := machine.fault) is not None:
            if self._reason is None:
                self._reason = type(fault)(f"{self._tls.peer_name} broke the protocol: {fault}")
            self.close(str(fault), fault.code)
        if self._tls.records >= self.options.tls_records:
            self._key_limit_reached(self._tls.records)
        # Only on the server: if both sides waited for the other to read, they would wait for ever.
        if self.role is Role.SERVER and self.behind:
            self._read(paused=self._paused, stopped=True)

    def send_if_blocked(self) -> None:
        """From another thread: if the event loop has been blocked for long, send a PING, so that
        the server does not take this side for dead."""
        late = time.monotonic() - self._ticked - self.options.tick
        if self.open and late > self.options.heartbeat * _BLOCKED:
            self._send_from_thread(_KEEPALIVE_PING)

    def _end_reason(self, error: BaseException | None) -> CipherMQError | None:
        machine, peer_name = self._machine, self._tls.peer_name
        if self._reason is not None:
            return self._reason
        if machine.ours is ConnectionState.CLOSED and machine.theirs is ConnectionState.CLOSED:
            return None
        if isinstance(error, CipherMQError):
            return error
        if self.hello is None:
            advice = where_to_look(self.role.peer)
            return ConnectionLost(f"{peer_name} ended the connection before its HELLO{advice}")
        where = " in the middle of a frame" if machine.mid_frame else ""
        cause = f": {error.strerror or error}" if isinstance(error, OSError) else ""
        return ConnectionLost(f"{peer_name} ended the connection{where}{cause}")

    def _tick(self) -> None:
        self._ticked = time.monotonic()
        self._keepalive.owed(self._loop.time(), answers=self.owed())
        if not self._check_timeouts(hello_received=self.hello is not None):
            return
        if self.open and self._keepalive.ping_due(self._loop.time()):
            self.send(Ping(request=_OWN_REQUEST))
        self._tick_again()


# Each write becomes TLS records of its own, and a record costs 22 bytes and about a microsecond. So
# small pieces are joined; copying a large one would cost more than the record saves.


_COPY_BELOW: Final = CHUNK


def coalesce(pieces: list[Buffer]) -> Iterable[Buffer]:
    """The bytes of `pieces` in the same order, in parts of at most `CHUNK` bytes."""
    if sum(map(len, pieces)) <= CHUNK:
        return (b"".join(pieces),)
    return _parts(pieces)


def _parts(pieces: list[Buffer]) -> Iterator[Buffer]:
    run: list[Buffer] = []
    for piece in pieces:
        if len(piece) < _COPY_BELOW:
            run.append(piece)
            continue
        if run:
            yield from _chunks(b"".join(run))
            run = []
        yield from _chunks(piece)
    if run:
        yield from _chunks(run[0] if len(run) == 1 else b"".join(run))


def _chunks(data: Buffer) -> Iterator[Buffer]:
    if len(data) <= CHUNK:
        yield data
        return
    view = memoryview(data)
    for at in range(0, len(view), CHUNK):
        yield view[at : at + CHUNK]


# `now` is any monotonic clock, in seconds.


SILENT_HEARTBEATS: Final = 3
"""Heartbeats without a byte after which the peer counts as gone."""

ASKED_AFTER: Final = 0.25
"""Heartbeats without a byte after which a peer that owes an answer gets a PING."""

UNANSWERED_HEARTBEATS: Final = 1.3
"""Heartbeats without a byte after which a peer that owes an answer counts as gone. A peer that has
stopped reading, because its disk is too slow, does not answer, but sends a PING of its own after
one heartbeat."""


class Keepalive:
    """Decides when a silent peer gets a PING, and when the connection ends."""

    def __init__(self, options: LinkOptions, peer: str, now: float) -> None:
        self._options = options
        self._peer = peer
        self._opened = now
        self._received_at = now
        self._pinged = now
        self._frame_since: float | None = None
        self._sent = 0
        self._sent_at = now
        self._reading = True
        self._owed_since: float | None = None
        self._due = now + options.tick

    def received_data(self, now: float, *, frames: bool, mid_frame: bool) -> None:
        """Bytes have come; `frames`: whether they completed a frame, `mid_frame`: whether one is
        incomplete."""
        self._received_at = now
        if not mid_frame:
            self._frame_since = None
        elif frames or self._frame_since is None:
            self._frame_since = now

    def reading(self, now: float, *, on: bool) -> None:
        """This side stopped or resumed reading. Meanwhile the peer's silence doesn't count."""
        self._reading = on
        if on:
            self._received_at = now
            self._frame_since = now if self._frame_since is not None else None

    def owed(self, now: float, *, answers: bool) -> None:
        """Whether the peer owes any `answers` now. If so, it may be silent for a shorter time."""
        if not answers:
            self._owed_since = None
        elif self._owed_since is None:
            self._owed_since = now

    def ping_due(self, now: float) -> bool:
        """Whether to send a PING now; the caller must then send it."""
        interval, received_data = self._options.heartbeat, self._received_at
        if self._owed_since is not None:
            interval, received_data = interval * ASKED_AFTER, max(received_data, self._owed_since)
        # A side that has stopped reading sends PINGs too, so that the peer knows that it is alive.
        if now - received_data < interval or now - self._pinged < interval:
            return False
        self._pinged = now
        return True

    def check(
        self, now: float, *, hello_received: bool, sent: int, unsent: int
    ) -> TransportError | None:
        """Why the connection must end now, or None. Called about once a tick.

        `sent` counts the bytes sent so far, `unsent` those that wait.
        """
        self._allow_for_delay(now)
        if sent != self._sent or not unsent:
            self._sent, self._sent_at = sent, now
        options, peer = self._options, self._peer
        if not hello_received and now - self._opened > options.handshake_timeout:
            return WaitTimeout(f"{peer} sent no HELLO within {options.handshake_timeout:g} s")
        if now - self._sent_at > options.write_stall_timeout:
            return WaitTimeout(
                f"{peer} read none of the {unsent} bytes that wait for it within "
                f"{options.write_stall_timeout:g} s"
            )
        if not self._reading:
            return None
        if self._frame_since is not None and now - self._frame_since > options.frame_timeout:
            return WaitTimeout(
                f"{peer} began a frame and did not end it within {options.frame_timeout:g} s"
            )
        silence = SILENT_HEARTBEATS * options.heartbeat
        if now - self._received_at > silence:
            return ConnectionLost(f"{peer} has been silent for {silence:g} s")
        silence = UNANSWERED_HEARTBEATS * options.heartbeat
        if (
            self._owed_since is not None
            and now - max(self._received_at, self._owed_since) > silence
        ):
            return ConnectionLost(f"{peer} has answered nothing for {silence:g} s")
        return None

    def _allow_for_delay(self, now: float) -> None:
        """Move all times forward if this call is late.

        If the loop was blocked or the machine slept, this side has not read what the peer sent, so
        the peer was not silent.
        """
        late = now - self._due
        self._due = now + self._options.tick
        if late <= self._options.tick:
            return
        self._opened = min(now, self._opened + late)
        self._received_at = min(now, self._received_at + late)
        self._sent_at = min(now, self._sent_at + late)
        if self._owed_since is not None:
            self._owed_since = min(now, self._owed_since + late)
        if self._frame_since is not None:
            self._frame_since = min(now, self._frame_since + late)
