"""Reads from the kernel how a socket detects a dead peer."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple


class Keepalives(NamedTuple):
    """A socket's options. The defaults are those that detect a dead peer within a minute."""

    enabled: int = 1
    idle: int = 30
    interval: int = 10
    probes: int = 3
    user_timeout_ms: int = 0


def keepalives_of(descriptor: int) -> Keepalives:
    """Return the options of the TCP socket `descriptor`."""
    names = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT
    with _borrowed(descriptor) as sock:
        enabled = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return Keepalives(enabled, *(sock.getsockopt(socket.IPPROTO_TCP, name) for name in names))


def keepalives_to(port: int) -> list[Keepalives]:
    """Return the options of this process's connections to `port`, whichever library has them."""
    found = []
    for entry in os.scandir("/proc/self/fd"):
        # Most descriptors are not connected sockets, and another thread may close any of them.
        with suppress(OSError), _borrowed(int(entry.name)) as sock:
            if sock.getpeername()[1:2] == (port,):
                found.append(keepalives_of(sock.fileno()))
    return found


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    # Don't duplicate the descriptor: closing the duplicate of a file would release its locks.
    sock = socket.socket(fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()
