"""Wakes a thread that waits for messages, which arrive in the client's own thread."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress


class Wakeup:
    """An event. It takes file descriptors only if an event loop such as Celery's asks for one: a
    web server may have a connection for each request."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self._sockets: tuple[socket.socket, ...] = ()

    def fileno(self) -> int:
        """A descriptor that is readable after `set`."""
        if not self._sockets:
            reader, writer = socket.socketpair()
            reader.setblocking(False)
            writer.setblocking(False)
            self._sockets = (reader, writer)
            self.set()  # a message may have arrived already
        return self._sockets[0].fileno()

    def set(self) -> None:
        """End the present or next `wait`. Any thread may call it."""
        self._event.set()
        if self._sockets:
            with suppress(OSError):  # it is full, so it is readable, or it is closed
                self._sockets[1].send(b"\0")

    def wait(self, timeout: float | None) -> bool:
        """Wait for `set`, at most `timeout` seconds; return whether it was called."""
        was_set = self._event.wait(timeout)
        self._event.clear()
        if self._sockets:
            with suppress(OSError):  # it is empty, or closed
                self._sockets[0].recv(4096)
        return was_set

    def close(self) -> None:
        """Close the sockets."""
        for sock in self._sockets:
            sock.close()
