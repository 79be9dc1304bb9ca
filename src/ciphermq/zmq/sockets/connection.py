"""Carries a connection between the queue's client and its server over ZeroMQ instead of TCP.

Written bytes wait here until the session's flow-control window has capacity, and count as sent once
the peer has acknowledged them. While the handler has paused reading, received messages are not
acknowledged. That closes the peer's window, as in TCP.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Callable, Iterable, Sequence

import zmq
from ciphermq._common.limits import KIB
from ciphermq.errors import (
    CipherMQError,
    ConnectionLost,
    RemoteProtocolError,
    TransportError,
    WaitTimeout,
)
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport import address
from ciphermq.transport.address import HostPort
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import ReadBuffers, TlsConnection
from ciphermq.transport.tls_pump import CHUNK, TlsPump
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.protocol.packet import (
    DELIMITER,
    Buffer,
    Envelope,
    PacketHeader,
    PacketKind,
    parse,
)
from ciphermq.zmq.protocol.session import TlsSession, reset_message
from ciphermq.zmq.sockets.reader import ZmqReader
from ciphermq.zmq.sockets.socket_io import configure, new_socket, new_token, size_buffer

Send = Callable[[list[Buffer]], None]


class ZmqTlsConnection(TlsConnection):
    """A `TlsConnection` over ZeroMQ.

    The owner of the ZeroMQ socket passes each of the connection's incoming messages to `receive`,
    and calls `tick` periodically.
    """

    def __init__(
        self,
        pump: TlsPump,
        token: bytes,
        send: Send,
        on_secure: Callable[[TlsConnection], None],
        on_failed: Callable[[CipherMQError], None],
        *,
        role: Role,
        peer: str,
        before: Sequence[bytes],
        options: LinkOptions | None = None,
        buffers: ReadBuffers | None = None,
    ) -> None:
        """Create the connection.

        `send` is the function that sends a ZeroMQ message, and may raise ZeroMQ's errors. `before`
        holds the frames that precede the header in each message: the routing envelope, if any, and
        the empty delimiter.
        """
        super().__init__(pump, role, on_secure, on_failed, options, buffers)
        self.peer = peer
        self.session = TlsSession(
            pump,
            PacketKind.DATA,
            token,
            role=role,
            where=peer,
            before=before,
            now=asyncio.get_running_loop().time(),
        )
        self._send = send
        self._plain: deque[Buffer] = deque()
        self._waiting = 0
        self._written = 0
        self._stuck: deque[list[Buffer]] = deque()
        self._held: deque[Sequence[Buffer]] = deque()
        self._deferred = False
        self._reading = True
        self._closing = False
        self._finishing = False
        self._set_timer(self.options.handshake_timeout)

    def begin(self) -> None:
        """Begin the handshake as a client."""
        self._handshake()

    # --- for the handler --------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        return self._waiting + self.session.untaken

    @property
    def sent(self) -> int:
        """The number of bytes that the peer has acknowledged. It is approximate, because encryption
        adds some bytes.
        """
        return self._written - self.unsent

    def write(self, parts: Iterable[Buffer]) -> None:
        """Encrypt and send as much as flow control allows; the rest follows later."""
        # Nothing can be encrypted after a bad TLS record, so ignore writes then. The handler may
        # still be answering earlier data, because it hasn't been told yet that the connection is
        # lost.
        if self._discarding or self._closing or self._pump.error is not None:
            return
        for part in parts:
            self._plain.append(part)
            self._waiting += len(part)
            self._written += len(part)
        self._send_within_window()
        if self.unsent > self.options.write_high_water:
            self.writable = False

    def pause_reading(self) -> None:
        """Stop reading. The peer then gets no acknowledgements, and so soon stops sending."""
        self._reading = False

    def resume_reading(self) -> None:
        if not self._reading:
            self._reading = True
            if not self._deferred:
                self._deferred = True
                self._loop.call_soon(self._receive_held)

    def close(self) -> None:
        if not self._closing and not self._finishing:
            self._closing = True
            self._set_timer(self.options.linger)
            self._send_within_window()

    def abort(self, error: CipherMQError | None = None) -> None:
        if self._reason is None:
            self._reason = error
        self._discarding = True
        if not self._finishing:
            # An abort needs no orderly TLS shutdown. Just send a RESET, which tells the peer that
            # the connection is gone.
            head = PacketHeader(PacketKind.RESET, self.session.token)
            self._try_to_send(reset_message(self._envelope, head, "its connection was ended"))
            self._finish()

    # --- from the socket --------------------------------------------------------------------

    def receive(self, head: PacketHeader, body: Sequence[Buffer]) -> None:
        """Process a message for this session."""
        if self._discarding or self._finishing:
            return
        now = self._loop.time()
        if head.kind is PacketKind.RESET:
            self.session.reset(body)
            self._lost(self.session.error)
            return
        try:
            fresh = self.session.accept(head, sum(map(len, body)), now)
        except TransportError as error:
            self._lost(error)
            return
        if fresh:
            self._held.append(body)
            if not self._deferred:
                self._receive_held()
        self._send_within_window()

    def tick(self) -> None:
        """Retry what could not be sent, and acknowledge what has been processed."""
        if self._finishing:
            return
        while self._stuck and self._try_to_send(self._stuck[0]):
            self._stuck.popleft()
        self._send_within_window()
        self._send_ack()

    def unreachable(self, why: str = "") -> None:
        """End the connection, because ZeroMQ no longer has a route to the peer."""
        end = f": {why}" if why else ""
        self._lost(ConnectionLost(f"ZeroMQ has no connection to {self.peer_name} any more{end}"))

    def _receive_held(self) -> None:
        """Decrypt the received messages until the handler pauses reading."""
        self._deferred = False
        try:
            while self._held and self._reading and not self._discarding:
                body = self._held.popleft()
                for data in body:
                    self._receive(data)
                self.session.take_one(sum(map(len, body)))
        except ssl.SSLError as error:
            self._set_reason(error)
            self._write_alert()
            self._finish()
            return
        if self._pump.ended:
            self._finish()

    def _receive(self, data: Buffer) -> None:
        pump, view = self._pump, memoryview(data)
        for at in range(0, len(view), CHUNK + KIB):
            if self._discarding:
                return
            self.session.feed(view[at : at + CHUNK + KIB])
            if pump.established or self._handshake():
                handler = self._handler
                if handler is not None:
                    self._decrypt(handler)

    # --- to the socket ----------------------------------------------------------------------

    @property
    def _envelope(self) -> Envelope:
        return tuple(self.session.before[:-1])

    def _send_within_window(self) -> None:
        """Send as much as flow control allows."""
        # Send nothing if the connection is ending. The cause may be a bad TLS record, after which
        # nothing can be encrypted.
        if self._finishing:
            return
        session, plain = self.session, self._plain
        while session.has_capacity and plain and not self._stuck:
            size = 0
            while plain and size < limits.ZMQ_PACKET:
                part = plain.popleft()
                session.write(part)
                size += len(part)
            self._waiting -= size
            self._send_next()
        self._send_next()
        if not self.writable and self.unsent <= self.options.write_high_water // 2:
            self.writable = True
            if self._handler is not None:
                self._loop.call_soon(self._handler.resume_writing)
        if self._closing and not plain and not self._stuck:
            session.end()
            self._send_next()
            self._finish()

    def _send_next(self) -> bool:
        # Take no further message from the session while one is stuck because ZeroMQ's queue is
        # full. Otherwise answers would pile up for a peer that sends requests and reads nothing.
        if self._stuck or (message := self.session.message()) is None:
            return False
        if not self._try_to_send(message):
            self._stuck.append(message)
        return True

    def _send_ack(self) -> None:
        if not self._finishing and not self._stuck and (update := self.session.tell()) is not None:
            self._try_to_send(update)

    def _write_alert(self) -> bool:
        self.session.gather()
        return self._send_next()

    def _try_to_send(self, message: list[Buffer]) -> bool:
        try:
            self._send(message)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            why = "" if error.errno == zmq.EHOSTUNREACH else str(error)
            self._loop.call_soon(self.unreachable, why)
        return True

    # --- the end ----------------------------------------------------------------------------

    def _on_timeout(self) -> None:
        if not self._closing:
            super()._on_timeout()
            return
        self.abort(
            WaitTimeout(
                f"{self.peer_name} did not read all that was sent to it within "
                f"{self.options.linger:g} s of the end: the last {self.unsent} bytes may be lost"
            )
        )

    def _lost(self, error: CipherMQError | None) -> None:
        if self._reason is None:
            self._reason = error
        self._discarding = True
        self._finish()

    def _finish(self) -> None:
        """End the connection in the next iteration of the loop, as an asyncio transport does."""
        if not self._finishing:
            self._finishing = True
            self._loop.call_soon(self._end, None)

    def _end(self, error: BaseException | None) -> None:
        """Free the messages that can no longer be sent or read, and report the end."""
        for messages in (self._plain, self._stuck, self._held):
            messages.clear()
        super()._end(error)


class _Dealer:
    """The DEALER socket of one client connection."""

    def __init__(self, where: HostPort) -> None:
        sock = new_socket(zmq.DEALER)
        configure(sock)
        there = f"tcp://{address.format_address(where)}"
        size_buffer(sock, there)
        sock.connect(there)
        self.connection: ZmqTlsConnection | None = None
        self.reader = ZmqReader(sock, self._receive, self._broken)
        self._loop = asyncio.get_running_loop()
        self._ticker = self._loop.call_later(limits.ZMQ_TICK, self._tick)

    def _receive(self, frames: list[Buffer]) -> None:
        try:
            _, head, body = parse(frames)
        except RemoteProtocolError:
            return  # not TLS over ZeroMQ; the handshake will time out
        connection = self.connection
        if connection is not None and head.token == connection.session.token:
            connection.receive(head, body)

    def _broken(self, error: zmq.ZMQError) -> None:
        if self.connection is not None:
            self.connection.unreachable(str(error))

    def _tick(self) -> None:
        self._ticker = self._loop.call_later(limits.ZMQ_TICK, self._tick)
        if self.connection is not None:
            self.connection.tick()

    def close(self) -> None:
        self._ticker.cancel()
        self.reader.close()


def open_connection(
    where: HostPort,
    context: ssl.SSLContext,
    on_secure: Callable[[TlsConnection], None],
    on_failed: Callable[[CipherMQError], None],
    *,
    server_name: str,
    options: LinkOptions,
) -> ZmqTlsConnection:
    """Begin a connection to the server at `where`, over any number of hops."""
    dealer = _Dealer(where)
    connection = dealer.connection = ZmqTlsConnection(
        TlsPump(context, server_name=server_name),
        new_token(),
        dealer.reader.send,
        on_secure,
        on_failed,
        role=Role.CLIENT,
        peer=f"zmq:{address.format_address(where)}",
        before=(DELIMITER,),
        options=options,
    )
    connection.on_end(dealer.close)
    connection.begin()
    return connection
