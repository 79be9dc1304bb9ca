"""Wakes a thread that waits for messages, which arrive in the client's own thread."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress


class Wakeup:
    """An event like `threading.Event` that an event loop can also watch.

    An event loop such as Celery's watches a socket pair, which is created only when `fileno` is
    first called. A web server may have a Kombu connection for each request, and those connections
    need no sockets.
    """

    def __init__(self) -> None:
        self._event = threading.Event()
        self._sockets: tuple[socket.socket, ...] = ()

    def fileno(self) -> int:
        """Return a descriptor that becomes readable after `set`."""
        if not self._sockets:
            reader, writer = socket.socketpair()
            reader.setblocking(False)
            writer.setblocking(False)
            self._sockets = (reader, writer)
            self.set()  # a message may have arrived already
        return self._sockets[0].fileno()

    def set(self) -> None:
        """Wake the current or the next `wait`. Any thread may call this."""
        self._event.set()
        if self._sockets:
            with suppress(OSError):  # the socket is closed, or is full and so already readable
                self._sockets[1].send(b"\0")

    def wait(self, timeout: float | None) -> bool:
        """Wait up to `timeout` seconds for the event, clear it, and return whether it was set."""
        was_set = self._event.wait(timeout)
        self._event.clear()
        if self._sockets:
            with suppress(OSError):  # the socket is empty or closed
                self._sockets[0].recv(4096)
        return was_set

    def close(self) -> None:
        """Close the sockets."""
        for sock in self._sockets:
            sock.close()
