"""Addresses and connections on loopback that neither answer nor report an error."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from support.waiting import TIMEOUT


@contextmanager
def silent(port: int, *hosts: str) -> Iterator[None]:
    """Make attempts to connect to `port` at these loopback addresses hang, as at a dead machine.

    Each address gets a listener whose backlog is full, so the kernel drops further attempts.
    """
    with ExitStack() as stack:
        for host in hosts:
            listener = stack.enter_context(socket.create_server((host, port), backlog=0))
            stack.enter_context(socket.create_connection((host, port)))
            select.select([listener], [], [], TIMEOUT)
        yield


class Nat:
    """Forwards TCP connections to a port, and can forget them as a NAT does at its restart."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.connections = 0
        """How many connections it has accepted."""
        self._sockets = [self._listener]
        self._partners: dict[socket.socket, socket.socket] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def restart(self) -> None:
        """Forward nothing more on the existing connections, and tell neither of their ends."""
        with self._lock:
            self._partners.clear()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        for sock in self._sockets:
            sock.close()

    def _run(self) -> None:
        while not self._closed.is_set():
            with self._lock:
                watched = [self._listener, *self._partners]
            readable, _, _ = select.select(watched, [], [], 0.02)
            with self._lock:
                for sock in readable:
                    if sock is self._listener:
                        self._accept()
                    elif sock in self._partners:
                        self._forward(sock)

    def _accept(self) -> None:
        near, _ = self._listener.accept()
        far = socket.create_connection(("127.0.0.1", self._target))
        self._sockets += near, far
        self._partners |= {near: far, far: near}
        self.connections += 1

    def _forward(self, source: socket.socket) -> None:
        partner = self._partners[source]
        with suppress(OSError):
            if data := source.recv(65536):
                partner.sendall(data)
                return
        for sock in source, partner:
            del self._partners[sock]
            sock.close()
