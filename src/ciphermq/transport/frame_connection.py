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
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from ciphermq.errors import CipherMQError, ConnectionLost, refusal
from ciphermq.protocol.cmq2.codec import Buffer, encode
from ciphermq.protocol.cmq2.frames import Close, Error, Frame, Hello, Ok, Ping, Reconnect
from ciphermq.protocol.cmq2.machine import Cmq2Machine
from ciphermq.protocol.cmq2.rules import ConnectionState, Role
from ciphermq.transport.coalescing import coalesce
from ciphermq.transport.heartbeats import Keepalive
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.transport.tls_errors import where_to_look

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
