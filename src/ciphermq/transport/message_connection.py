"""The part of a connection that all protocols share: write coalescing, backpressure, timeouts.

Everything sent in one iteration of the event loop is written together, so that small frames share
TLS records and packets. A frame that is sent with `linger` is held back for up to that many
seconds, to share a write with a later frame. An urgent frame is written at once, together with all
frames before it.

If too much output is waiting for a peer that does not read, the connection can stop reading from
that peer too. One timer checks all timeouts. When the connection ends, `on_lost` is called once
with the reason.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2.codec import Buffer
from ciphermq.transport.coalescing import coalesce
from ciphermq.transport.heartbeats import Keepalive
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import TlsConnection

_SAFE_WRITE_SIZE: Final = 16 * 1024
"""The number of bytes that a socket is assumed to accept in one write when it is writable."""

OnLost = Callable[[CipherMQError | None], None]


def ignore(*_: object) -> None:
    """Do nothing. This is the default callback until a session attaches its own."""


class _FrameParser(Protocol):
    """Parses a stream of bytes."""

    @property
    def mid_frame(self) -> bool:
        """Whether only a part of the next frame has been received."""

    def get_buffer(self) -> memoryview:
        """Return the buffer into which the next bytes are read."""

    def buffer_updated(self, nbytes: int) -> None:
        """Process the `nbytes` bytes that were written into the buffer."""

    def release(self) -> None:
        """Free what is left of the received frames, because the stream has ended."""


class MessageConnection(ABC):
    """The base class for a protocol's connection, which is the handler of a `TlsConnection`.

    Only the event loop's thread may use it. A subclass calls `tls.attach(self)` at the end of its
    `__init__`.
    """

    def __init__(self, tls: TlsConnection, machine: _FrameParser, options: LinkOptions) -> None:
        self.options = options
        self.peer = tls.peer
        """The peer's ``host:port``."""
        self.peer_certificate = tls.peer_certificate
        """The peer's certificate in DER."""
        self._tls = tls
        self.get_buffer = machine.get_buffer
        self.buffer_updated = machine.buffer_updated
        self._release_machine = machine.release
        self._on_lost: OnLost = ignore
        self._on_writable: Callable[[], None] = ignore
        self._loop = asyncio.get_running_loop()
        self._keepalive = Keepalive(options, tls.peer_name, self._loop.time())
        self._ticker = self._loop.call_later(options.tick, self._tick)
        self._closer: asyncio.TimerHandle | None = None
        self._reason: CipherMQError | None = None
        self._lost = False
        self._unwritten: list[Buffer] = []
        self._queued = 0
        self._flush_due = False
        self._flush_timer: asyncio.TimerHandle | None = None
        """The timer that writes frames that are held back to share a write with later frames."""
        self._paused = False
        self._stopped = False

    # --- for subclasses ---------------------------------------------------------------------

    @abstractmethod
    def received(self) -> None:
        """Pass the complete frames to the session. Called when all received bytes are parsed."""

    @abstractmethod
    def close(self, reason: str = "", code: str = "") -> None:
        """Close the connection cleanly."""

    @abstractmethod
    def _key_limit_reached(self, records: int) -> None:
        """Replace or end the connection, because its TLS keys have reached their usage limit.

        The keys have encrypted at least `options.tls_records` records, and AES-GCM is not safe for
        many more.
        """

    @abstractmethod
    def _end_reason(self, error: BaseException | None) -> CipherMQError | None:
        """Return why the connection ended, or None for a clean close.

        `error` is the reason that the TLS connection has reported.
        """

    @abstractmethod
    def _tick(self) -> None:
        """Check the timeouts, then call `_tick_again`."""

    # --- sending ----------------------------------------------------------------------------

    @property
    def writable(self) -> bool:
        """Whether the output that waits to be written is below the high-water mark."""
        return self._tls.writable and self._queued < self.options.write_high_water

    @property
    def behind(self) -> bool:
        """Whether so much output is waiting that this side should stop reading requests."""
        if self.writable or self._lost:
            return False
        return self._queued + self._tls.unsent > self.options.max_unsent

    def _write(
        self, buffers: Iterable[Buffer], size: int, linger: float = 0.0, *, urgent: bool = False
    ) -> None:
        """Queue `buffers`, which have `size` bytes in all, for writing.

        They are normally written with all others from this iteration of the event loop. With
        `linger` they wait up to that many seconds for further output. If they are `urgent`, they
        are written at once.
        """
        with self._tls.lock:
            self._unwritten += buffers
            self._queued += size
        if urgent:
            self._flush()
        elif self._flush_due:
            return
        elif not linger:
            self._flush_due = True
            self._loop.call_soon(self._flush)
        elif self._flush_timer is None:
            self._flush_timer = self._loop.call_later(linger, self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        if self._lost or not self._unwritten:
            return
        tls = self._tls
        was_full = self._queued >= self.options.write_high_water
        with tls.lock:
            buffers, self._unwritten, self._queued = self._unwritten, [], 0
            tls.write(coalesce(buffers))
        if tls.records >= self.options.tls_records:
            self._key_limit_reached(tls.records)
        if was_full and tls.writable:
            self._drained()

    # --- while the event loop is blocked ----------------------------------------------------

    def _send_from_thread(self, data: Buffer) -> None:
        """Send `data` while the event loop is blocked. Another thread calls this method.

        If only a little output is queued, that output is sent too, before `data`.
        """
        tls = self._tls
        with tls.lock:
            waiting = self._unwritten if self._queued <= _SAFE_WRITE_SIZE else []
            if tls.exchange(b"".join([*waiting, data])) and waiting:
                self._unwritten, self._queued = [], 0

    # --- the end ----------------------------------------------------------------------------

    def fail(self, error: CipherMQError) -> None:
        """Close the connection because of `error`.

        `on_lost` gets the error, and so does the peer if its protocol can express errors.
        """
        if self._reason is None:
            self._reason = error
        self.close(str(error), error.code)

    def abort(self, error: CipherMQError | None = None) -> None:
        """End the connection now, and discard unsent output. `on_lost` gets `error`."""
        self._tls.abort(error)

    def _abort_later(self, error: CipherMQError) -> None:
        """Call `abort` in `options.linger` seconds, unless the connection has ended by then."""
        self._closer = self._loop.call_later(self.options.linger, self.abort, error)

    # --- receiving --------------------------------------------------------------------------

    def pause_reading(self) -> None:
        """Stop reading; TCP then slows the peer down."""
        self._read(paused=True, stopped=self._stopped)

    def resume_reading(self) -> None:
        """Resume reading after `pause_reading`."""
        self._read(paused=False, stopped=self._stopped)

    def _read(self, *, paused: bool, stopped: bool) -> None:
        """Update the two reasons for not reading, and read only while neither applies.

        `paused` means that the session has called `pause_reading`. `stopped` means that the
        connection has stopped by itself, because too much output is waiting.
        """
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
        """Call `on_writable`, now that the unsent output has drained.

        If reading had stopped because of that output, resume it.
        """
        self._read(paused=self._paused, stopped=False)
        self._on_writable()

    def lost(self, error: BaseException | None) -> None:
        for timer in (self._ticker, self._closer, self._flush_timer):
            if timer is not None:
                timer.cancel()
        self._lost = True
        self._unwritten = []
        # The reason may name an incomplete frame, so find it before the machine frees that frame.
        reason = self._end_reason(error)
        self._release_machine()
        self._on_lost(reason)

    # --- timeouts ---------------------------------------------------------------------------

    def _check_timeouts(self, *, hello_received: bool) -> bool:
        """Abort the connection if a timeout has passed. Return whether the connection goes on."""
        tls = self._tls
        error = self._keepalive.check(
            self._loop.time(), hello_received=hello_received, sent=tls.sent, unsent=tls.unsent
        )
        if error is not None:
            self.abort(error)
        return error is None

    def _tick_again(self) -> None:
        self._ticker = self._loop.call_later(self.options.tick, self._tick)
