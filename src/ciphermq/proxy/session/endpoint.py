"""One of a session's two connections: a non-blocking socket and its unsent bytes.

All connections of a worker read into one buffer. The bytes read are scanned and forwarded before
anything else is read. So an idle connection needs no buffer, and data is normally copied only by
the system calls that read and send it. Only bytes that a slow peer doesn't accept are buffered, and
the other side is not read until they are sent (backpressure). The event loop's own transports are
not used, because they send after the callback has returned, and so would need a copy of everything.

TLS uses an `ssl.SSLSocket`. That way, OpenSSL sends an alert to the peer when a handshake fails,
and records are decrypted into the shared buffer. OpenSSL may hold decrypted bytes while the kernel
has none, so waiting for the socket to become readable is not enough. A read that fills the buffer
is therefore followed by another read.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import struct
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from ciphermq._common.limits import MIB
from ciphermq.errors import (
    ConnectionLost,
    TlsFailed,
    WaitTimeout,
)
from ciphermq.proxy import limits
from ciphermq.proxy.addresses import NOWHERE
from ciphermq.proxy.amqp.frames import Fragmenter
from ciphermq.proxy.amqp.methods import CLOSE_OK
from ciphermq.proxy.session.poller import Poller

BUFFER: Final = bytearray(limits.PROXY_BUFFER)
"""All connections read into this buffer. It is free again when the callback that filled it
returns."""
VIEW: Final = memoryview(BUFFER)
_WHOLE: Final = limits.PROXY_BUFFER
_SMALL: Final = VIEW[: limits.PROXY_SMALL_BUFFER]

STALLED: Final = 1
"""A reason for `pause_reading`: the session's other connection has unsent bytes."""
PAUSED: Final = 2
"""A reason for `pause_reading`: the session or its virtual host is paused."""
PACED: Final = 4
"""A reason for `pause_reading`: the client has exceeded its data rate limit."""
WAITING: Final = 8
"""A reason for `pause_reading`: no callback is ready to handle the data."""

_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_NOW: Final = struct.pack("ii", 1, 0)


_NOTHING: Final = bytearray()
"""An empty write buffer that all connections without unsent bytes share. Never append to it."""


class UnsentBytes:
    """Bytes that slow peers have not accepted, for all sessions of a worker."""

    total = 0


def prepare(sock: socket.socket, stall: float) -> None:
    """Make `sock` non-blocking, disable Nagle's delay, and enable TCP keepalives.

    The keepalives begin after `stall` seconds of silence. They don't cover a peer that leaves data
    unacknowledged, which `watch_peer` detects.

    Accepted connections inherit the TCP options from their listening socket, so accepting a client
    needs no extra system calls for them.
    """
    tcp, (seconds, interval) = socket.IPPROTO_TCP, _keepalive(stall)
    sock.setblocking(False)
    sock.setsockopt(tcp, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(tcp, socket.TCP_KEEPIDLE, seconds)
    sock.setsockopt(tcp, socket.TCP_KEEPINTVL, interval)
    sock.setsockopt(tcp, socket.TCP_KEEPCNT, 4)


@lru_cache(16)
def _keepalive(stall: float) -> tuple[int, int]:
    """Return the idle time before the first TCP keepalive and the interval between further ones, in
    seconds."""
    seconds = max(1, round(stall))
    return seconds, max(1, seconds // 4)


PROXY_UNSENT_TOTAL: Final = 64 * MIB
"""When a worker's sessions have this many unsent bytes in all, reads become smaller.

Each read is then limited to `PROXY_SMALL_BUFFER`.
"""


class Endpoint:
    """A non-blocking connection to a client or a broker.

    Callbacks are always called by the event loop, never from within a method of this class.
    """

    __slots__ = (
        "_loop",
        "_on_drained",
        "_on_readable",
        "_paused",
        "_poller",
        "_unsent",
        "_writing",
        "closed",
        "error",
        "fd",
        "fragmenter",
        "local_address",
        "peer_address",
        "sock",
        "tls",
    )

    def __init__(self, sock: socket.socket, loop: asyncio.AbstractEventLoop) -> None:
        """Wrap the non-blocking socket `sock`. Nothing is read until `on_readable` is called."""
        self.sock = sock
        self.fd = sock.fileno()
        self.tls = False
        self.closed = False
        self.fragmenter: Fragmenter | None = None
        """Splits written frames to the size that the peer accepts, if that is needed."""
        self.local_address = self.peer_address = NOWHERE
        """The local and the remote address. They are set only for a connection to a broker."""
        self.error: OSError | None = None
        """The error that ended the connection, if any."""
        self._loop = loop
        poller = Poller.latest
        self._poller = poller if poller and poller.loop is loop else Poller(loop)
        self._on_readable: Callable[[], None] = _nothing
        self._on_drained: Callable[[], None] = _nothing
        self._unsent = _NOTHING
        self._paused = WAITING
        self._writing = False

    def is_plain(self) -> bool:
        """Whether written bytes reach the socket unchanged, without TLS or fragmentation."""
        return not self.tls and self.fragmenter is None

    # --- reading ------------------------------------------------------------------------------

    def on_readable(self, callback: Callable[[], None]) -> None:
        """Call `callback` when there is something to `receive`. It replaces any previous
        callback."""
        self._on_readable = callback
        self._paused &= ~WAITING
        self._add_reader()

    def pause_reading(self, reason: int) -> None:
        """Stop reading until `resume_reading` has cleared every reason."""
        if not self._paused and not self.closed:
            self._poller.remove_reader(self.fd)
        self._paused |= reason

    def resume_reading(self, reason: int) -> None:
        """Clear one reason for pausing, and resume reading if no other reason is left."""
        if self._paused & reason:
            self._paused &= ~reason
            self._add_reader()

    def _add_reader(self) -> None:
        if not self._paused and not self.closed:
            self._poller.add_reader(self.fd, self._on_readable)
            if self.tls:
                self._read_pending_tls()

    def _read_pending_tls(self) -> None:
        """Schedule a read of bytes that OpenSSL holds, since they don't make the socket
        readable."""
        if self.sock.pending():  # type: ignore[attr-defined]
            self._loop.call_soon(self._on_ready)

    def _on_ready(self) -> None:
        """Call the read callback, because OpenSSL may hold more bytes. Do nothing while paused."""
        if not self._paused and not self.closed:
            self._on_readable()

    def receive(self, most: int = _WHOLE) -> int | None:
        """Read into `BUFFER`, and return the number of bytes. Return 0 at the end of the stream or
        after an error, and None if no data is available yet.
        """
        try:
            if most == _WHOLE and UnsentBytes.total < PROXY_UNSENT_TOTAL and not self.tls:
                return self.sock.recv_into(BUFFER)
            view = VIEW if UnsentBytes.total < PROXY_UNSENT_TOTAL else _SMALL
            if most < len(view):
                view = VIEW[:most]
            if self.tls:
                return self._receive_records(view)
            return self.sock.recv_into(view)
        except _WOULD_BLOCK:
            return None
        except OSError as error:
            self.error = self.error or error
            return 0

    def _receive_records(self, view: memoryview) -> int:
        """Read as many TLS records as fit into `view`, and return the number of bytes.

        A single read of the socket returns only one record, of 16 KiB at most.
        """
        at, size = self.sock.recv_into(view), len(view)
        if not at:
            return 0
        # Ignore an error in the further reads, so that the bytes read so far are returned. The next
        # call will get the same error.
        with contextlib.suppress(OSError):
            while at < size and (got := self.sock.recv_into(view[at:])):
                at += got
        if at == size or self.sock.pending():  # type: ignore[attr-defined]
            self._loop.call_soon(self._on_ready)
        return at

    # --- writing ------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        """Written bytes that the peer has not accepted yet."""
        return len(self._unsent)

    def write(self, data: bytes | bytearray | memoryview) -> bool:
        """Send `data`; return whether all was sent. Keep the rest and send it as soon as possible.

        If the peer is gone, this normally returns True, because the next read will find the end of
        the stream and end the session. But if reading is paused (for a paused virtual host, say),
        it returns False so that the caller stops sending.
        """
        if self.closed:
            return True
        if self.fragmenter is not None:
            data = self.fragmenter.feed(data)
        if self._unsent:
            self._buffer(data)
            return False
        try:
            sent = self.sock.send(data)
        except _WOULD_BLOCK:
            sent = 0
        except OSError as error:
            self.error = error
            return not self._paused
        if sent == len(data):
            return True
        self._buffer(memoryview(data)[sent:])
        return False

    def on_drained(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the write buffer is empty. If it is empty already and the peer is
        still there, schedule the call now."""
        self._on_drained = callback
        if not self._unsent and not (self.error and self._paused):
            self._loop.call_soon(self._drained)

    def _drained(self) -> None:
        callback, self._on_drained = self._on_drained, _nothing
        callback()

    def _buffer(self, data: bytes | bytearray | memoryview) -> None:
        UnsentBytes.total += len(data)
        if self._writing:
            self._unsent += data
        else:
            # Start a new buffer, because all connections share the empty one. Reusing an old buffer
            # with `clear()` would keep its memory allocated.
            self._unsent = bytearray(data)
            self._writing = True
            self._poller.add_writer(self.fd, self._flush)

    def _flush(self) -> None:
        try:
            sent = self.sock.send(self._unsent)
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self.error = error
            sent = len(self._unsent)
        UnsentBytes.total -= sent
        if sent < len(self._unsent):
            del self._unsent[:sent]
            return
        self._unsent = _NOTHING
        self._writing = False
        self._poller.remove_writer(self.fd)
        self._drained()

    # --- TLS ----------------------------------------------------------------------------------

    async def start_tls(self, context: ssl.SSLContext, *, server_name: str | None = None) -> None:
        """Start TLS, as a client if there is a `server_name`. Raises `TlsFailed`.

        If `server_name` is an IP address, it is not sent as SNI (RFC 6066 section 3). The
        certificate is still checked against it.
        """
        try:
            self.sock = sock = context.wrap_socket(
                self.sock,
                server_side=server_name is None,
                server_hostname=server_name,
                do_handshake_on_connect=False,
            )
            self.tls = True
            while True:
                try:
                    sock.do_handshake()
                    return
                except ssl.SSLWantReadError:
                    await self._ready(self._poller.add_reader, self._poller.remove_reader)
                except ssl.SSLWantWriteError:
                    await self._ready(self._poller.add_writer, self._poller.remove_writer)
        except ssl.SSLError as error:
            # The peer had reset the connection, so Python has closed the socket.
            if self.sock.fileno() < 0:
                raise ConnectionLost("the connection ended before its TLS handshake") from error
            why = f" ({error.verify_message})" if hasattr(error, "verify_message") else ""
            raise TlsFailed(f"TLS failed: {error.reason or error}{why}") from error
        except (OSError, ValueError) as error:
            raise TlsFailed(f"the connection ended within the TLS handshake: {error}") from error

    async def connected(self, deadline: float) -> None:
        """Wait until the connection is established. Raises `OSError`, or `WaitTimeout` when the
        loop's clock reaches `deadline`."""
        await self._ready(self._poller.add_writer, self._poller.remove_writer, deadline)
        if error := self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(error, os.strerror(error))

    async def _ready(
        self,
        add: Callable[[int, Callable[[], None]], None],
        remove: Callable[[int], object],
        deadline: float | None = None,
    ) -> None:
        ready: asyncio.Future[bool] = self._loop.create_future()

        def finish(in_time: bool = True) -> None:
            if not ready.done():
                ready.set_result(in_time)

        add(self.fd, finish)
        timer = self._loop.call_at(deadline, finish, False) if deadline is not None else None
        try:
            if not await ready:
                raise WaitTimeout("the other side did not answer in time")
        finally:
            if timer is not None:
                timer.cancel()
            # After `close`, another socket may have got the descriptor's number, so leave it alone.
            if not self.closed:
                remove(self.fd)

    async def readable(self) -> None:
        await self._ready(self._poller.add_reader, self._poller.remove_reader)

    # --- closing ------------------------------------------------------------------------------

    def send_eof(self) -> None:
        """Half-close the connection: the peer can still read what was written, and then closes its
        side."""
        with contextlib.suppress(OSError, ValueError):
            if self.tls:
                self.sock.unwrap()  # type: ignore[attr-defined]
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)

    def abort(self, error: OSError) -> None:
        """End the connection since the peer is gone; its reader sees the end of the stream."""
        self.error = error
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def close(self, *, at_once: bool = False) -> None:
        """Close the connection. With `at_once`, reset it and send nothing more."""
        if self.closed:
            return
        self.closed = True
        if self._unsent:
            UnsentBytes.total -= len(self._unsent)
            self._unsent = _NOTHING
        self._poller.forget(self.fd)
        self._on_readable = self._on_drained = _nothing
        if at_once or self.tls:
            with contextlib.suppress(OSError, ValueError):
                if at_once:
                    self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NOW)
                else:
                    self.sock.unwrap()  # type: ignore[attr-defined]
        self.sock.close()


def discard(end: Endpoint, on_done: Callable[[], None]) -> None:
    """Read and drop everything that the peer still sends, up to its CloseOk.

    `on_done` is called at the CloseOk, or when the stream ends. This function searches the raw
    bytes for the CloseOk, because the stream may not be at a frame boundary.
    """
    tail = b""

    def readable() -> None:
        nonlocal tail
        size = end.receive()
        if size is None:
            return
        tail += VIEW[:size]
        if not size or CLOSE_OK in tail:
            end.pause_reading(WAITING)
            on_done()
        tail = tail[-len(CLOSE_OK) :]

    # The data is dropped, so backpressure and the rate limit no longer apply.
    end.resume_reading(STALLED | PACED)
    end.on_readable(readable)


def _nothing() -> None:
    pass
