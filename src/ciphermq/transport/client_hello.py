"""Waits for the ClientHello of a new connection, without creating any TLS state.

A peer that sends nothing, or only a part of its ClientHello, costs just a file descriptor and the
bytes that it sent. So thousands of such peers can wait without counting towards the limit on
concurrent TLS handshakes.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

MAX_HELLO: Final = 16 * 1024
"""The most bytes that a server collects while it waits for a complete ClientHello. A ClientHello
has less than 2 KiB, even with ML-KEM.
"""

_MAX_RECORDS: Final = 8
"""The most TLS records that are parsed while a server waits for a complete ClientHello.

All the data is parsed again after each read. Without this limit, a peer could send thousands of
tiny records, and make the server parse them again for each further byte.
"""

_HANDSHAKE_RECORD: Final = 22
_RECORD_HEADER: Final = 5
_MESSAGE_HEADER: Final = 4


def is_incomplete(data: bytes) -> bool:
    """Return whether a connection's first bytes are only the beginning of a ClientHello.

    Only lengths are read (RFC 8446, sections 4 and 5.1). The result is False for data that is too
    long or is not a handshake, so that the TLS library gets such data and decides whether it is
    valid.
    """
    if len(data) >= MAX_HELLO:
        return False
    message, at = b"", 0
    for _ in range(_MAX_RECORDS):
        body = at + _RECORD_HEADER
        if len(data) < body:
            return True
        if data[at] != _HANDSHAKE_RECORD:
            return False
        at = body + int.from_bytes(data[body - 2 : body])
        if at > MAX_HELLO:
            return False
        if len(data) < at:
            return True
        message += data[body:at]
        if len(message) >= _MESSAGE_HEADER + int.from_bytes(message[1:_MESSAGE_HEADER]):
            return False
    return False


class HelloReader:
    """Collects the ClientHello from an accepted socket, before any TLS state is created."""

    def __init__(self, sock: socket.socket, peer: str) -> None:
        """Read from `sock`, which must be non-blocking."""
        self.socket = sock
        self.peer = peer
        self.data = b""
        self.ended = False
        """Whether the peer has closed or reset the connection."""
        self.error: OSError | None = None
        """The error that ended the connection, such as a reset, or None."""
        self._watched = False

    def read(self) -> bool:
        """Read what has arrived. Return False if more of the ClientHello must be waited for."""
        try:
            data = self.socket.recv(MAX_HELLO - len(self.data))
        except BlockingIOError:
            return False
        except OSError as error:
            data, self.error = b"", error
        self.data += data
        self.ended = not data
        return self.ended or not is_incomplete(self.data)

    def has_left(self) -> bool:
        """Return whether the peer has closed or reset the connection since the last `read`."""
        try:
            return not self.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def watch(self, readable: Callable[[], object]) -> None:
        """Call `readable` whenever there is something to `read`."""
        asyncio.get_running_loop().add_reader(self.socket, readable)
        self._watched = True

    def unwatch(self) -> None:
        """Stop calling the callback that `watch` has set. Do nothing if there is none."""
        if self._watched:
            asyncio.get_running_loop().remove_reader(self.socket)
            self._watched = False

    def close(self) -> None:
        """End the connection."""
        self.unwatch()
        self.socket.close()
