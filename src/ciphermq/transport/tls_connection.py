"""TLS with a peer, over TCP or another transport.

A `TlsConnection` decrypts into the buffers of a `ProtocolHandler`. The TLS handshake decides the
protocol (ALPN), so the handler is attached after it. `TcpTlsConnection` is the connection over TCP;
the one over ZeroMQ is `ciphermq.zmq.sockets.connection.ZmqTlsConnection`.
"""

from __future__ import annotations

import asyncio
import os
import select
import ssl
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, Protocol

from ciphermq._common import limits
from ciphermq._common.malloc import keep_freed_memory
from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2.machine import new_scratch
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport import address, tls_errors
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_pump import CHUNK, NOTHING, Buffer, TlsPump


class ProtocolHandler(Protocol):
    """A protocol on a `TlsConnection`."""

    def get_buffer(self) -> memoryview:
        """Buffer for the next plaintext; never empty."""

    def buffer_updated(self, nbytes: int) -> None:
        """`nbytes` bytes were written into the buffer."""

    def received(self) -> None:
        """Nothing more has arrived for now."""

    def resume_writing(self) -> None:
        """`TlsConnection.writable` has become True."""

    def lost(self, error: BaseException | None) -> None:
        """The connection has ended; `error` is None if the peer ended it."""


class ReadBuffers:
    """Buffers for reading. All connections of an event loop can share them: nothing is kept in
    them."""

    def __init__(self) -> None:
        keep_freed_memory()
        self.network = memoryview(bytearray(limits.NETWORK_BUFFER))
        self.scratch = new_scratch()


HTTP_STARTS: Final = frozenset({b"GE", b"HE", b"OP", b"PO"})
"""The start of HTTP requests: GET, HEAD, OPTIONS, POST."""


class TlsConnection(ABC):
    """A connection to a peer over TLS. Only the event loop's thread may use it."""

    def __init__(
        self,
        pump: TlsPump,
        role: Role,
        on_secure: Callable[[TlsConnection], None],
        on_failed: Callable[[CipherMQError], None],
        options: LinkOptions | None,
        buffers: ReadBuffers | None,
    ) -> None:
        """Calls either `on_secure`, which must `attach` a handler or `abort`, or `on_failed`."""
        self.role = role
        self.options = options or LinkOptions()
        self.buffers = buffers or ReadBuffers()
        self.peer = "an unknown address"
        """The peer's address for messages."""
        self.writable = True
        """Whether less than the high-water mark waits to be sent."""
        self.lock = threading.RLock()
        """Held during all encryption, decryption and writing."""
        self._pump = pump
        self._on_secure = on_secure
        self._on_failed = on_failed
        self._handler: ProtocolHandler | None = None
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._reason: CipherMQError | None = None
        self._discarding = False
        self._timed_out = False
        self._ended: asyncio.Future[None] = self._loop.create_future()

    # --- the peer ---------------------------------------------------------------------------

    @property
    def peer_certificate(self) -> bytes:
        """In DER."""
        return self._pump.peer_certificate

    @property
    def protocol(self) -> str | None:
        """The protocol that both sides agreed on (ALPN)."""
        return self._pump.protocol

    @property
    def tls_version(self) -> str:
        """``TLSv1.3`` or ``TLSv1.2``."""
        return self._pump.version

    @property
    def peer_name(self) -> str:
        """The peer's name for messages."""
        return f"the {self.role.peer.value} at {self.peer}"

    @property
    def ended(self) -> bool:
        """Whether the peer has sent close_notify; TCP may still be connected."""
        return self._pump.ended

    @property
    def probed(self) -> bool:
        """Whether the peer only tested the port, as monitors and load balancers do: it sent
        nothing, or HTTP."""
        start = self._pump.start
        return start in HTTP_STARTS or not (start or self._timed_out)

    @property
    def records(self) -> int:
        """TLS records in the direction that has more."""
        return max(self._pump.records_in, self._pump.records_out)

    # --- for the handler --------------------------------------------------------------------

    def attach(self, handler: ProtocolHandler) -> None:
        """Pass received data to `handler` from now on."""
        self._handler = handler

    @property
    @abstractmethod
    def unsent(self) -> int:
        """Bytes that wait to be sent."""

    @property
    @abstractmethod
    def sent(self) -> int:
        """Bytes sent so far."""

    @abstractmethod
    def write(self, parts: Iterable[Buffer]) -> None:
        """Encrypt and send. Each part becomes records of its own, of at most `CHUNK` bytes."""

    def exchange(self, data: Buffer) -> bool:
        """From another thread, while the event loop is blocked: send `data`, and read what has
        come. False when that is impossible now, or with this transport."""
        del data
        return False

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading; the network then slows the peer down."""

    @abstractmethod
    def resume_reading(self) -> None:
        """The reverse of `pause_reading`."""

    @abstractmethod
    def close(self) -> None:
        """Send everything written so far, then end in order."""

    @abstractmethod
    def abort(self, error: CipherMQError | None = None) -> None:
        """End now, without sending the rest; `error` is the reason."""

    def on_end(self, callback: Callable[[], None]) -> None:
        """Call `callback` soon after the connection has ended."""
        self._ended.add_done_callback(lambda _: callback())

    async def wait_closed(self) -> None:
        await asyncio.shield(self._ended)

    # --- TLS --------------------------------------------------------------------------------

    @abstractmethod
    def _write_alert(self) -> bool:
        """Send OpenSSL's own output, such as an alert; returns whether there was any."""

    def _handshake(self) -> bool:
        """Continue the handshake; returns whether it is finished and a handler is attached."""
        secure = self._pump.handshake()
        self._write_alert()
        if secure:
            self._set_timer(None)
            self._on_secure(self)
        return secure and self._handler is not None

    def _decrypt(self, handler: ProtocolHandler) -> None:
        """Pass the plaintext to `handler`."""
        pump = self._pump
        try:
            while True:
                buffer = handler.get_buffer()
                got = pump.fill(buffer)
                if got:
                    handler.buffer_updated(got)
                if got < len(buffer) and pump.error is None:  # the next call raises the error
                    break
        finally:
            pump.unread = NOTHING  # all connections read into the same memory
            handler.received()  # data before an error is still valid

    def _set_reason(self, error: ssl.SSLError) -> None:
        """Keep a TLS error as the reason, unless there is an earlier one."""
        if self._reason is None:
            self._reason = tls_errors.explain(error, self.role.peer, self.peer)
        self._discarding = True

    def _set_timer(self, seconds: float | None) -> None:
        """End the connection as too slow after `seconds`; None cancels that."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if seconds is None else self._loop.call_later(seconds, self._on_timeout)

    def _on_timeout(self) -> None:
        self._timed_out = True
        late = TimeoutError(f"within {self.options.handshake_timeout:g} s")
        self.abort(tls_errors.explain(late, self.role.peer, self.peer))

    def _end(self, error: BaseException | None) -> None:
        """The transport has ended."""
        self._set_timer(None)
        self._ended.set_result(None)
        if self._handler is not None:
            self._handler.lost(self._reason or error)
        else:
            fault = error if error is not None else EOFError()
            self._on_failed(self._reason or tls_errors.explain(fault, self.role.peer, self.peer))


_MOST_AHEAD: Final = 1024
"""Most reads of `CHUNK` while the event loop is blocked: 64 MiB, twice what a client holds at
once."""


class TcpTlsConnection(TlsConnection, asyncio.BufferedProtocol):
    """A `TlsConnection` over TCP."""

    def __init__(
        self,
        context: ssl.SSLContext,
        on_secure: Callable[[TlsConnection], None],
        on_failed: Callable[[CipherMQError], None],
        *,
        server_name: str | None = None,
        options: LinkOptions | None = None,
        buffers: ReadBuffers | None = None,
    ) -> None:
        """With a `server_name` this is a client.

        Calls either `on_secure`, which must `attach` a handler or `abort`, or `on_failed`.
        """
        role = Role.SERVER if server_name is None else Role.CLIENT
        pump = TlsPump(context, server_name=server_name)
        super().__init__(pump, role, on_secure, on_failed, options, buffers)
        self._transport: Any = None  # uvloop's transports and asyncio's share no base class
        self._written = 0
        self._inode = 0
        """Identifies the socket, since its descriptor may be reused."""
        self._filling = False
        """Whether the transport is reading into the buffer now."""
        self._reading_paused = False
        """Whether the handler has paused reading."""
        self._early: deque[bytes] = deque()
        """Data read while the event loop was blocked."""

    # --- for the handler --------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        return int(self._transport.get_write_buffer_size())

    @property
    def sent(self) -> int:
        return self._written - self.unsent

    def write(self, parts: Iterable[Buffer]) -> None:
        pump, encrypted, high_water = self._pump, list[bytes](), self.options.write_high_water
        # The handler may answer data from before a bad record until its `lost` is called.
        if self._discarding or pump.error is not None:
            return
        with self.lock:
            for part in parts:
                pump.write(part)
                encrypted.append(pump.outgoing())
            self._written += sum(map(len, encrypted))
            self._transport.writelines(encrypted)
        if self.writable and self._transport.get_write_buffer_size() > high_water:
            # Before Python 3.12.9 and 3.13.2, asyncio's writelines does not check the high-water
            # mark (CVE-2024-12254). Setting the limits does.
            self._transport.set_write_buffer_limits(high=high_water)

    def pause_reading(self) -> None:
        self._reading_paused = True
        if not self._ended.done():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._reading_paused = False
        if not self._ended.done():
            self._transport.resume_reading()

    def close(self) -> None:
        with self.lock:
            self._pump.end()
            self._write_alert()
            self._transport.close()

    def abort(self, error: CipherMQError | None = None) -> None:
        if self._reason is None:
            self._reason = error
        with self.lock:
            self._discarding = True
            if self._transport is not None:
                self._transport.abort()

    # --- while the event loop is blocked ----------------------------------------------------

    def exchange(self, data: Buffer) -> bool:
        """From another thread: send `data` directly if the transport has nothing to send, and read
        what has come. Without reading, a server that can't write for long would end the connection
        too."""
        with self.lock:
            if self._discarding or self._ended.done() or self._loop.is_closed():
                return False
            # A duplicate: the loop may close the transport's descriptor at any moment, and another
            # file may then get its number.
            fd = os.dup(self._transport.get_extra_info("socket").fileno())
            try:
                if os.fstat(fd).st_ino != self._inode:
                    return False
                self._read_ahead(fd)
                return self._send_directly(fd, data)
            finally:
                os.close(fd)

    def _send_directly(self, fd: int, data: Buffer) -> bool:
        if self.unsent or self._pump.error is not None or not _accepts_data(fd):
            return False
        self._pump.write(data)
        encrypted = self._pump.outgoing()
        self._written += len(encrypted)
        with suppress(OSError):  # the connection is lost, which the loop will notice
            os.write(fd, encrypted)
        return True

    def _read_ahead(self, fd: int) -> None:
        if self._filling or self._reading_paused:
            return
        before = len(self._early)
        with suppress(OSError):  # nothing to read, or the connection is lost
            while len(self._early) < _MOST_AHEAD and (data := os.read(fd, CHUNK)):
                self._early.append(data)
        if len(self._early) > before:
            self._loop.call_soon_threadsafe(self._catch_up)

    def _catch_up(self) -> None:
        """In the event loop: process the early data before any other."""
        with self.lock:
            while self._early:
                self._receive(memoryview(self._early.popleft()))

    # --- TLS --------------------------------------------------------------------------------

    def _write_alert(self) -> bool:
        data = self._pump.outgoing()
        if data:
            self._written += len(data)
            self._transport.write(data)
        return bool(data)

    def _failed(self, error: ssl.SSLError) -> None:
        """Send the alert, if there is one, before the connection ends."""
        self._set_reason(error)
        if not self._write_alert():
            self._transport.close()
            return
        # Closing a socket with unread bytes resets the connection, and the alert would be lost. So
        # end this side only, and discard what comes until the peer ends its side.
        self._transport.write_eof()
        self._set_timer(self.options.linger)

    # --- asyncio.BufferedProtocol -----------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self.peer = address.format_address(transport.get_extra_info("peername"))
        self._inode = os.fstat(transport.get_extra_info("socket").fileno()).st_ino
        transport.set_write_buffer_limits(high=self.options.write_high_water)
        self._set_timer(self.options.handshake_timeout)
        if self.role is Role.CLIENT:
            self._handshake()

    def get_buffer(self, sizehint: int) -> memoryview:
        with self.lock:
            self._filling = True
        return self.buffers.network

    def buffer_updated(self, nbytes: int) -> None:
        with self.lock:
            self._filling = False
            if self._early:
                self._catch_up()
            if nbytes:
                self._receive(self.buffers.network[:nbytes])

    def _receive(self, data: memoryview) -> None:
        pump = self._pump
        try:
            while data and not (pump.established or self._discarding):
                pump.receive(data[:CHUNK])
                data = data[CHUNK:]
                self._handshake()
            if self._handler is not None and not self._discarding:
                pump.unread = data
                self._decrypt(self._handler)
        except ssl.SSLError as error:
            self._failed(error)

    def eof_received(self) -> None:
        """The peer has ended its side; the transport then ends this one."""
        self._catch_up()
        if not self._discarding and not self._pump.established:
            try:
                self._pump.receive_eof()
                self._pump.handshake()
            except ssl.SSLError as error:
                self._failed(error)

    def pause_writing(self) -> None:
        """The transport's buffer has exceeded its high-water mark."""
        self.writable = False

    def resume_writing(self) -> None:
        """The transport's buffer has drained."""
        self.writable = True
        if self._handler is not None:
            self._handler.resume_writing()

    def connection_lost(self, exc: BaseException | None) -> None:
        with self.lock:
            self._catch_up()
            self._end(exc)


def _accepts_data(fd: int) -> bool:
    """Whether a socket accepts a few bytes at once."""
    poll = select.poll()
    poll.register(fd, select.POLLOUT)
    return any(event & select.POLLOUT for _, event in poll.poll(0))
