"""Waits for the ClientHello of a new connection, without any TLS state.

A peer that sends nothing, or a part of its ClientHello, costs a descriptor and the bytes that it
sent. So thousands of them can wait, and none takes the slot of a TLS handshake.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

MAX_HELLO: Final = 16 * 1024
"""Bytes that are collected at most. A ClientHello has less than 2 KiB, even with ML-KEM."""

_MAX_RECORDS: Final = 8
"""Records that are parsed at most, so that a peer can't have thousands parsed after each byte."""

_HANDSHAKE_RECORD: Final = 22
_RECORD_HEADER: Final = 5
_MESSAGE_HEADER: Final = 4


def is_incomplete(data: bytes) -> bool:
    """Whether TLS could only wait for more after `data`, a connection's first bytes.

    Only lengths are read (RFC 8446, sections 4 and 5.1). Whether the bytes are valid is for TLS to
    decide.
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
    """Reads from an accepted socket until TLS has something to do."""

    def __init__(self, sock: socket.socket, peer: str) -> None:
        """`sock` must be non-blocking."""
        self.socket = sock
        self.peer = peer
        self.data = b""
        self.ended = False
        """Whether the peer has closed or reset the connection."""
        self.error: OSError | None = None
        """The error of a connection that was reset."""
        self._watched = False

    def read(self) -> bool:
        """Read what has arrived; return whether the waiting is over."""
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
        """Whether the peer has closed or reset the connection since the last `read`."""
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
        """Undo `watch`. Idempotent."""
        if self._watched:
            asyncio.get_running_loop().remove_reader(self.socket)
            self._watched = False

    def close(self) -> None:
        """End the connection."""
        self.unwatch()
        self.socket.close()
