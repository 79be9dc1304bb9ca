"""Failover between the servers of a client socket."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable

import zmq


class ServerAddresses:
    """The addresses of a client's servers. Its socket is connected to one at a time.

    ZeroMQ distributes messages over all connections of a socket, but a TLS session is with one
    server. So the socket connects to the next address only when a session has failed.
    """

    def __init__(self, sock: zmq.Socket[bytes], connect: Callable[[str], None]) -> None:
        """`connect` connects the socket to one address."""
        self._sock = sock
        self._connect = connect
        self._addresses: deque[str] = deque()

    def __len__(self) -> int:
        """Return the number of servers. It is at least 1, even for a socket that was only bound."""
        return max(1, len(self._addresses))

    def add(self, address: str) -> None:
        """Add a server's address. The socket stays connected only to the first one.

        Later addresses are kept for a failover. The socket connects to each of them and disconnects
        at once, so that an invalid address raises `zmq.ZMQError` now.
        """
        if address in self._addresses:
            return
        self._connect(address)
        if self._addresses:
            self._sock.disconnect(address)
        self._addresses.append(address)

    def rotate(self, *, afresh: bool) -> bool:
        """Switch to the next address, and return whether the connection has changed.

        If there is only one address and `afresh` is false, nothing happens. If `afresh` is true,
        the socket reconnects to that same address, so that no message of the old connection can
        arrive.
        """
        addresses = self._addresses
        if not addresses or not (afresh or len(addresses) > 1):
            return False
        try:
            self._sock.disconnect(addresses[0])
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:
                raise
            # The application has disconnected the socket from this address, so assume that it
            # manages the connection itself.
            return False
        addresses.rotate(-1)
        self._connect(addresses[0])
        return True
