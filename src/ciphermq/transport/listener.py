"""Accepts connections over TCP, and passes them on to their TLS handshakes."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import ConfigError
from ciphermq.transport import address, sockets, tcp_keepalive
from ciphermq.transport.acceptor import ConnectionAcceptor, StartSession
from ciphermq.transport.address import HostPort
from ciphermq.transport.handshakes import PendingHandshakes
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import TlsConnection

__all__ = ["ConnectionAcceptor", "StartSession", "TcpListener"]

_MAX_ACCEPTS: Final = 64
_ACCEPT_PAUSE: Final = 1.0
"""The seconds to wait before accepting again, after the process ran out of file descriptors."""

_FIRST_UNPRIVILEGED_PORT: Final = 1024

_NO_FILES: Final = frozenset({errno.EMFILE, errno.ENFILE})

_log = get_logger("net")


class TcpListener:
    """A listening socket and its connections."""

    def __init__(
        self,
        where: HostPort,
        context: Callable[[], ssl.SSLContext],
        acceptor: ConnectionAcceptor,
        *,
        options: LinkOptions | None = None,
    ) -> None:
        """Prepare to listen at `where`. Each new connection calls `context` for its TLS context.

        Several listeners may share one `acceptor`.
        """
        self.where = where
        self.acceptor = acceptor
        self.counters = acceptor.counters
        self._socket: socket.socket | None = None
        self._resume: asyncio.TimerHandle | None = None
        self._handshakes = PendingHandshakes(context, acceptor, options or LinkOptions())

    @property
    def connections(self) -> int:
        return self.acceptor.connections

    @property
    def established(self) -> list[TlsConnection]:
        return self.acceptor.established

    def start(self) -> HostPort:
        """Start listening, and return the bound address.

        Raises `ConfigError`, which names the address, if that fails.
        """
        try:
            self._socket = sockets.listen(self.where)
        except OSError as error:
            raise ConfigError(_cannot_listen(self.where, error)) from error
        host, port = self._socket.getsockname()[:2]
        self.where = (host, port)
        self._accepting(True)
        return self.where

    def stop(self) -> None:
        """Accept no more connections, and end those still in their handshake. Idempotent."""
        if self._socket is None:
            return
        self._accepting(False)
        self._socket.close()
        self._socket = None
        self._handshakes.close()

    def _accepting(self, on: bool) -> None:
        loop = asyncio.get_running_loop()
        if self._resume is not None:
            self._resume.cancel()
            self._resume = None
        if self._socket is not None:
            if on:
                loop.add_reader(self._socket, self._accept)
            else:
                loop.remove_reader(self._socket)

    def _accept(self) -> None:
        self.acceptor.accept_failure = None
        for _ in range(_MAX_ACCEPTS):
            if self._socket is None:
                return
            if seconds := self._handshakes.backpressure():
                self._accept_in(seconds)
                return
            try:
                sock, name = self._socket.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:
                self._pause(error)
                return
            self._accepted(sock, address.format_address(name))

    def _accepted(self, sock: socket.socket, peer: str) -> None:
        if self.acceptor.full(peer):
            sock.close()
            return
        self.counters.add("accepted")
        sock.setblocking(False)
        # Ignore errors, because macOS refuses to set options once the peer has reset the
        # connection.
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tcp_keepalive.enable(sock)
        self._handshakes.add(sock, peer)

    def _pause(self, error: OSError) -> None:
        """Stop accepting for a while, because the process is out of file descriptors or memory.

        Existing connections continue, and new ones wait in the kernel's queue.
        """
        self.counters.add("accept_pauses")
        self._accept_in(_ACCEPT_PAUSE)
        advice = "; raise the limit of open files (ulimit -n)" if error.errno in _NO_FILES else ""
        failure = f"no connection can be accepted for now: {error.strerror}{advice}"
        self.acceptor.accept_failure = failure
        _log.error(failure, connections=self.connections)

    def _accept_in(self, seconds: float) -> None:
        self._accepting(False)
        self._resume = asyncio.get_running_loop().call_later(seconds, self._try_again)

    def _try_again(self) -> None:
        self._accepting(True)
        # Try to accept once even if no peer is waiting any more. That clears `accept_failure`,
        # which would otherwise go on reporting that the server can't accept connections.
        self._accept()


def _cannot_listen(where: HostPort, error: OSError) -> str:
    what = f"the server can't listen at {address.format_address(where)}"
    if error.errno == errno.EADDRINUSE:
        return f"{what}: the port is taken, perhaps by another broker; stop it or choose another"
    if error.errno == errno.EACCES and where[1] >= _FIRST_UNPRIVILEGED_PORT:
        # Windows reserves ranges of ports for Hyper-V and WSL.
        return f"{what}: the system doesn't allow this port; choose another"
    if error.errno == errno.EACCES:
        return f"{what}: ports below 1024 need a privilege; choose a higher one"
    if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
        return f"{what}: this machine has no such address"
    return f"{what}: {error.strerror or error}"
