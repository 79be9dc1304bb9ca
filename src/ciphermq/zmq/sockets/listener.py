"""Accepts the message queue's clients over ZeroMQ.

Each client connection is one TLS session, which is identified by its ZeroMQ routing envelope and
its session token.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from functools import partial

import zmq
from ciphermq._common import limits
from ciphermq._common.telemetry.logger import get_logger
from ciphermq.errors import CipherMQError, ConfigError, ConnectionLost, RemoteProtocolError
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport import address
from ciphermq.transport.address import HostPort
from ciphermq.transport.listener import ConnectionAcceptor
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import ReadBuffers, TlsConnection
from ciphermq.transport.tls_pump import TlsPump
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.packet import (
    DELIMITER,
    Buffer,
    Envelope,
    PacketHeader,
    PacketKind,
    format_envelope,
    parse,
)
from ciphermq.zmq.protocol.session import reset_message
from ciphermq.zmq.sockets.connection import ZmqTlsConnection
from ciphermq.zmq.sockets.reader import ZmqReader
from ciphermq.zmq.sockets.socket_io import configure, new_socket, size_buffer

_Key = tuple[Envelope, bytes]

_log = get_logger("net.zmq")


class ZmqListener:
    """The server's ROUTER socket, and the clients' TLS connections that run over it."""

    def __init__(
        self,
        where: HostPort,
        context: Callable[[], ssl.SSLContext],
        acceptor: ConnectionAcceptor,
        *,
        options: LinkOptions | None = None,
    ) -> None:
        """Create the listener.

        `context` is a function that returns the TLS context for each new session. `acceptor` limits
        and counts the server's connections, and may be shared with other listeners.
        """
        self.where = where
        self._context = context
        self._acceptor = acceptor
        self._options = options or LinkOptions()
        self._zmq: zmq.Context[zmq.Socket[bytes]] | None = None
        self._reader: ZmqReader | None = None
        self._connections: dict[_Key, ZmqTlsConnection] = {}
        self._handshakes: dict[_Key, ZmqTlsConnection] = {}
        self._buffers = ReadBuffers()
        self._ticker: asyncio.TimerHandle | None = None
        self._stopping = False

    def start(self) -> HostPort:
        """Start listening, and return the bound address. Raises `ConfigError` if that fails."""
        # Use a separate ZeroMQ context, so that its threads end with the listener and other sockets
        # don't delay them.
        self._zmq = zmq.Context()
        sock = new_socket(zmq.ROUTER, self._zmq)
        configure(sock)
        sock.handshake_ivl = int(limits.HANDSHAKE_TIMEOUT * 1000)  # closes peers that stay silent
        sock.ipv6 = ":" in self.where[0]
        here = f"tcp://{_format_host(self.where[0])}:{self.where[1] or '*'}"
        size_buffer(sock, here)
        try:
            sock.bind(here)
        except zmq.ZMQError as error:
            sock.close()
            self._zmq.term()
            raise ConfigError(
                f"the server can't listen at zmq+tls://{address.format_address(self.where)}: "
                f"{error.strerror}; is the port taken?"
            ) from error
        bound = sock.getsockopt_string(zmq.LAST_ENDPOINT)
        self.where = self.where[0], int(bound.rpartition(":")[2])
        self._reader = ZmqReader(sock, self._receive, self._broken)
        self._tick()
        return self.where

    def stop(self) -> None:
        self._stopping = True
        for connection in list(self._handshakes.values()):
            connection.abort()

    async def close(self) -> None:
        """End the remaining connections, and close the socket once its queued messages are sent, or
        after `limits.LINGER` seconds."""
        self.stop()
        for connection in list(self._connections.values()):
            connection.abort(ConnectionLost("the server has closed its ZeroMQ socket"))
        if self._ticker is not None:
            self._ticker.cancel()
        reader, context = self._reader, self._zmq
        self._reader = self._zmq = None  # no more sending from here on
        if reader is not None and context is not None:
            reader.close()
            await asyncio.to_thread(context.term)

    def _broken(self, error: zmq.ZMQError) -> None:
        """Fail all connections, because ZeroMQ itself has failed."""
        _log.error(
            f"the server has lost its ZeroMQ socket, and must be started again: {error}",
            connections=len(self._connections),
        )
        for connection in list(self._connections.values()):
            connection.unreachable(str(error))

    # --- messages ---------------------------------------------------------------------------

    def _receive(self, frames: list[Buffer]) -> None:
        try:
            envelope, head, body = parse(frames)
        except RemoteProtocolError:
            self._acceptor.counters.add("zmq_dropped")
            return
        key = (envelope, head.token)
        connection = self._connections.get(key)
        if connection is None:
            if head.kind is PacketKind.DATA and head.number == 0 and not self._stopping:
                connection = self._begin(key, head)
            elif head.kind in (PacketKind.DATA, PacketKind.PING):
                stops = self._stopping and head.kind is PacketKind.DATA and head.number == 0
                reason = "the server is stopping" if stops else "it is unknown here, or has ended"
                self._send(reset_message(envelope, head, reason))
            else:
                # This message belongs to no known session, and needs no answer: it is an ACK or a
                # RESET, or it comes from a REQ socket, which the message queue's clients never use.
                # So drop it.
                self._acceptor.counters.add("zmq_dropped")
        if connection is not None:
            connection.receive(head, body)

    def _begin(self, key: _Key, head: PacketHeader) -> ZmqTlsConnection | None:
        envelope, token = key
        peer = f"zmq:{format_envelope(envelope)}"
        if self._acceptor.full(peer):
            reason = f"all {self._acceptor.max_connections} connections are in use"
            self._send(reset_message(envelope, head, reason))
            return None
        if len(self._handshakes) >= limits.MAX_HANDSHAKES:
            # Drop the oldest handshake, so that a flood of new peers can't keep later clients out.
            # Remove it from our dicts right now, because `abort` takes effect only in the loop's
            # next iteration, and many more peers may arrive before that.
            oldest, first = next(iter(self._handshakes.items()))
            self._forget(oldest, first)
            first.abort()
            self._acceptor.displaced(first.peer)
        self._acceptor.counters.add("accepted")
        context = self._context()
        connection = ZmqTlsConnection(
            TlsPump(context),
            token,
            self._send_or_raise,
            partial(self._on_secure, key, context),
            partial(self._failed, key),
            role=Role.SERVER,
            peer=peer,
            before=(*envelope, DELIMITER),
            options=self._options,
            buffers=self._buffers,
        )
        self._connections[key] = self._handshakes[key] = connection
        self._acceptor.handshaking += 1
        connection.on_end(partial(self._forget, key, connection))
        return connection

    def _on_secure(self, key: _Key, context: ssl.SSLContext, connection: TlsConnection) -> None:
        self._handshake_done(key)
        self._acceptor.accept(connection, context)

    def _failed(self, key: _Key, error: CipherMQError) -> None:
        connection = self._connections.get(key)
        # If the connection is missing, it was dropped to make room for a newer handshake. Its
        # failure was counted then, so don't count it again.
        if connection is not None:
            self._acceptor.failed(connection.peer, error)

    def _handshake_done(self, key: _Key) -> None:
        if self._handshakes.pop(key, None) is not None:
            self._acceptor.handshaking -= 1

    def _forget(self, key: _Key, connection: ZmqTlsConnection) -> None:
        if self._connections.get(key) is connection:  # else it was removed already
            del self._connections[key]
            self._handshake_done(key)

    # --- sending ----------------------------------------------------------------------------

    def _send_or_raise(self, frames: list[Buffer]) -> None:
        if self._reader is not None:
            self._reader.send(frames)

    def _send(self, frames: list[Buffer]) -> None:
        """Send a message, or drop it if ZeroMQ's queue is full."""
        try:
            self._send_or_raise(frames)
        except zmq.ZMQError:
            self._acceptor.counters.add("zmq_dropped")

    def _tick(self) -> None:
        # Schedule the next tick first, so that an error in one connection can't stop the timers of
        # all others.
        self._ticker = asyncio.get_running_loop().call_later(zmq_limits.ZMQ_TICK, self._tick)
        for connection in list(self._connections.values()):
            connection.tick()


def _format_host(host: str) -> str:
    """Return the host in a form that ZeroMQ can bind to, which is an address or an interface's
    name.
    """
    if host in ("0.0.0.0", "::", "*"):  # noqa: S104 - only compared
        return "*"
    if host == "localhost":
        return "127.0.0.1"
    return f"[{host}]" if ":" in host else host
