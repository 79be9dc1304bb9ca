"""TLS with a peer, over TCP or another transport.

A `TlsConnection` decrypts into the buffers of a `ProtocolHandler`. The TLS handshake decides the
protocol (ALPN), so the handler is attached after the handshake. `tcp_connection` defines the
subclass for TCP; other transports bring their own.
"""

from __future__ import annotations

import asyncio
import ssl
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from ciphermq._common import limits
from ciphermq._common.malloc import keep_freed_memory
from ciphermq._common.shielding import shield
from ciphermq.errors import CipherMQError
from ciphermq.protocol.cmq2.machine import new_scratch
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport import tls_errors
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_pump import NOTHING, Buffer, TlsPump


class ProtocolHandler(Protocol):
    """The interface of a protocol that receives the plaintext of a `TlsConnection`."""

    def get_buffer(self) -> memoryview:
        """Return a non-empty buffer for the next plaintext."""

    def buffer_updated(self, nbytes: int) -> None:
        """Process the `nbytes` bytes that were written into the buffer."""

    def received(self) -> None:
        """Act on the received data. Called when everything that has arrived is decrypted."""

    def resume_writing(self) -> None:
        """Continue writing. Called when `TlsConnection.writable` has become True."""

    def lost(self, error: BaseException | None) -> None:
        """Clean up after the connection has ended.

        `error` is the reason, or None if the connection ended without an error.
        """


class ReadBuffers:
    """The buffers that connections read and decrypt into.

    All connections of an event loop can share one set, because nothing stays in the buffers between
    reads.
    """

    def __init__(self) -> None:
        keep_freed_memory()
        self.network = memoryview(bytearray(limits.NETWORK_BUFFER))
        self.scratch = new_scratch()


HTTP_STARTS: Final = frozenset({b"GE", b"HE", b"OP", b"PO"})
"""The first two bytes of the HTTP methods GET, HEAD, OPTIONS and POST."""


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
        """Prepare a connection whose handshake will call `on_secure` or `on_failed`.

        `on_secure` must then call either `attach` or `abort`.
        """
        self.role = role
        self.options = options or LinkOptions()
        self.buffers = buffers or ReadBuffers()
        self.peer = "an unknown address"
        """The peer's address, for use in logs and error messages."""
        self.writable = True
        """Whether more output may be written. It becomes False when the unsent output exceeds the
        high-water mark, and True again when enough of that output has been sent.
        """
        self.lock = threading.RLock()
        """The lock for encrypting, decrypting and writing.

        The keep-alive thread also encrypts, writes and reads, while the event loop is blocked.
        """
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
        """The peer's certificate in DER."""
        return self._pump.peer_certificate

    @property
    def protocol(self) -> str | None:
        """The protocol that both sides agreed on (ALPN)."""
        return self._pump.protocol

    @property
    def tls_version(self) -> str:
        """The negotiated version, ``TLSv1.3`` or ``TLSv1.2``."""
        return self._pump.version

    @property
    def peer_name(self) -> str:
        """The peer's role and address, for use in logs and error messages."""
        return f"the {self.role.peer.value} at {self.peer}"

    @property
    def ended(self) -> bool:
        """Whether the peer has sent TLS's close_notify. The TCP connection may still be open."""
        return self._pump.ended

    @property
    def probed(self) -> bool:
        """Whether the peer only tested the port, as monitors and load balancers do.

        Such a peer sends an HTTP request, or closes the connection without sending anything.
        """
        start = self._pump.start
        return start in HTTP_STARTS or not (start or self._timed_out)

    @property
    def records(self) -> int:
        """The number of TLS records that were sent or received, whichever is higher."""
        return max(self._pump.records_in, self._pump.records_out)

    # --- for the handler --------------------------------------------------------------------

    def attach(self, handler: ProtocolHandler) -> None:
        """Pass received data to `handler` from now on."""
        self._handler = handler

    @property
    @abstractmethod
    def unsent(self) -> int:
        """The number of bytes that wait to be sent."""

    @property
    @abstractmethod
    def sent(self) -> int:
        """The number of bytes sent so far."""

    @property
    def is_unresponsive(self) -> bool:
        """Whether the transport knows that the peer's machine is not acknowledging our packets."""
        return False

    @abstractmethod
    def write(self, parts: Iterable[Buffer]) -> None:
        """Encrypt and send `parts`. Each has at most `CHUNK` bytes, and begins a new TLS record."""

    def exchange(self, data: Buffer) -> bool:
        """Send `data`, and buffer any input that has arrived, while the event loop is blocked.

        Another thread calls this method. Return False if `data` can't be sent now, or if the
        transport doesn't support this.
        """
        del data
        return False

    @abstractmethod
    def pause_reading(self) -> None:
        """Stop reading; the network then slows the peer down."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resume reading after `pause_reading`."""

    @abstractmethod
    def close(self) -> None:
        """Send everything written so far, then close the connection cleanly."""

    @abstractmethod
    def abort(self, error: CipherMQError | None = None) -> None:
        """End the connection now because of `error`, and discard unsent output."""

    def on_end(self, callback: Callable[[], None]) -> None:
        """Call `callback` soon after the connection has ended."""
        self._ended.add_done_callback(lambda _: callback())

    async def wait_closed(self) -> None:
        await shield(self._ended)

    # --- TLS --------------------------------------------------------------------------------

    @abstractmethod
    def _write_alert(self) -> bool:
        """Send OpenSSL's pending handshake messages or alert. Return whether there were any."""

    def _handshake(self) -> bool:
        """Continue the handshake. Return whether it is finished and a handler is attached."""
        secure = self._pump.handshake()
        self._write_alert()
        if secure:
            self._set_timer(None)
            self._on_secure(self)
        return secure and self._handler is not None

    def _decrypt(self, handler: ProtocolHandler) -> None:
        """Decrypt all data that has arrived, and pass the plaintext to `handler`."""
        pump = self._pump
        try:
            while True:
                buffer = handler.get_buffer()
                got = pump.fill(buffer)
                if got:
                    handler.buffer_updated(got)
                # A short read means that no data is left. But if `fill` has met an error after the
                # data, call it once more, so that it raises the error.
                if got < len(buffer) and pump.error is None:
                    break
        finally:
            # `unread` points into a shared buffer, which the next connection's read overwrites.
            pump.unread = NOTHING
            handler.received()  # data that came before an error is still valid

    def _set_reason(self, error: ssl.SSLError) -> None:
        """Record a TLS error as the reason why the connection ends, unless it already has one."""
        if self._reason is None:
            self._reason = tls_errors.explain(error, self.role.peer, self.peer)
        self._discarding = True

    def _set_timer(self, seconds: float | None) -> None:
        """Abort the connection with a timeout after `seconds`, or cancel that timer if None."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if seconds is None else self._loop.call_later(seconds, self._on_timeout)

    def _on_timeout(self) -> None:
        self._timed_out = True
        late = TimeoutError(f"within {self.options.handshake_timeout:g} s")
        self.abort(tls_errors.explain(late, self.role.peer, self.peer))

    def _end(self, error: BaseException | None) -> None:
        """Report the transport's end to the handler, or to `on_failed` if none is attached."""
        self._set_timer(None)
        self._ended.set_result(None)
        if self._handler is not None:
            self._handler.lost(self._reason or error)
        else:
            fault = error if error is not None else EOFError()
            self._on_failed(self._reason or tls_errors.explain(fault, self.role.peer, self.peer))
        # A connection and its session refer to each other, so only the garbage collector frees
        # them. The collector counts objects and not bytes, so a busy broker could keep the buffers
        # of hundreds of ended connections. So each layer frees its own buffers at the end.
        self._pump.release()
