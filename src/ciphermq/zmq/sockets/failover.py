"""Failover between the servers of a client socket, and between the addresses of a server's name.

A client begins with its first server. It fails over when a handshake gets no answer in time, when a
session fails, and when a `TlsReq` gives up waiting and sends again. A client with a single server
reconnects once its handshakes have had no answer for `Timeouts.handshake`, or its three keep-alives
have had none. A client that binds can have only one server, and can't reconnect.

A name's IPv6 addresses count only if the socket's ``IPV6`` option is set. A router that connects,
like a plain ZeroMQ device, uses only the name's first address.
"""

from __future__ import annotations

import errno
import secrets
from collections import deque
from collections.abc import Callable
from typing import Final, cast

import zmq
from ciphermq.zmq.sockets.host_names import NamedEndpoint

_DEAD_LINGER: Final = 100
"""ZeroMQ's LINGER, in milliseconds, for a connection that is closed because it is silent. With the
application's own value, ZeroMQ might keep trying to deliver that connection's messages for ever.
"""

_MAX_ROUTING_ID: Final = 255
"""ZeroMQ's limit on the bytes of a routing id."""


class ServerAddresses:
    """The addresses of a client's servers. Its socket is connected to one at a time.

    ZeroMQ distributes messages over all connections of a socket, but a TLS session is with one
    server. So the socket connects to the next address only when a session has failed.
    """

    def __init__(
        self,
        sock: zmq.Socket[bytes],
        connect: Callable[[str], None],
        other_endpoints: Callable[[str], list[str]] = lambda _: [],
    ) -> None:
        """`connect` connects the socket to one address. For an address with a host name, which has
        been connected, `other_endpoints` returns the name's further IP addresses as endpoints.
        """
        self._other_endpoints = other_endpoints
        self._sock = sock
        self._connect = connect
        self._servers: deque[_Server] = deque()
        self._connected = ""
        """The endpoint that the socket is connected to. It belongs to the first of `_servers`."""
        self._has_left_dead_connection = False
        """Whether a connection has been left as dead since a session was last established."""
        self._due_for_probe: set[str] = set()
        """The endpoints whose next attempt is a probe. Each endpoint alternates between the two
        routing ids by itself, because a shared count could give one server every probe.
        """
        self.is_probing = False
        """Whether the connection has another routing id only to learn if the server is up."""
        self._has_answered_probe = False
        """Whether the current server has answered a probe. The socket then stays with that server
        until it has tried both routing ids there, or the server answers the application's id.
        """

    def __len__(self) -> int:
        """Return the number of endpoints to try. It is at least 1, even for a socket that was only
        bound."""
        return max(1, sum(1 + len(server.resolved) for server in self._servers))

    def add(self, address: str) -> None:
        """Add a server's address. The socket stays connected only to the first one.

        Later addresses are kept for a failover. An invalid one must raise `zmq.ZMQError` now, so
        the socket connects to it and disconnects at once, unless it is a well-formed name.
        """
        if any(server.address == address for server in self._servers):
            return
        if not self._servers:
            self._connect(address)
            self._connected = address
        elif address != self._connected and NamedEndpoint.parse(address) is None:
            self._connect(address)
            self._sock.disconnect(address)
        self._servers.append(_Server(address))

    def unanswered(self) -> None:
        """Note that the current server doesn't answer, so that `rotate` tries its name's other
        addresses.
        """
        if self._servers and self._servers[0].address == self._connected:
            self._servers[0].resolved = self._other_endpoints(self._connected)

    def established(self) -> None:
        """Note that the current server has a session, so that no other address is wanted."""
        self._has_left_dead_connection = self._has_answered_probe = False
        self._due_for_probe.clear()
        for server in self._servers:
            server.forget()

    def rotate(self, *, afresh: bool, is_dead: bool, was_answered: bool) -> bool:
        """Switch to the next address, and return whether the connection has changed.

        If there is only one address, the socket reconnects to it in two cases. With `afresh`, no
        message of the old connection may arrive any more. With `is_dead`, the old connection has
        been silent for too long. Otherwise nothing happens.

        `was_answered` says that a message has arrived from the server, although the session failed.
        """
        if was_answered:  # the routing id was not the cause, so another server deserves a try
            self._has_answered_probe = False
        if not self._servers or not (afresh or is_dead or len(self) > 1):
            return False
        if not self._disconnect(is_dead):
            return False
        endpoint = self._connected if self._has_answered_probe else self._servers[0].next_endpoint()
        if endpoint is None:
            self._servers.rotate(-1)
            endpoint = self._servers[0].address
        self._reconnect(endpoint, is_dead)
        self._connected = endpoint
        return True

    def end_probe(self) -> None:
        """Reconnect with the application's routing id, after the server has answered a probe."""
        self.is_probing = False
        if self._disconnect(is_dead=True):
            self._connect(self._connected)
        self._has_answered_probe = True

    def _reconnect(self, endpoint: str, is_dead: bool) -> None:
        """Connect to `endpoint`, with another routing id if the application's id may be the fault.

        A ROUTER that still holds the dead connection ignores any new connection with the same id.
        ZeroMQ's remedy, ROUTER_HANDOVER, would let an unauthenticated peer displace a client. So
        after a dead connection, every second attempt at an endpoint has another id.

        The server's application or a device may depend on the id, and the server may only have been
        down. So such an attempt is at first a probe. The other id stays only if the server answers
        the probe, and then ignores the application's own id for a whole handshake timeout.
        """
        self._has_left_dead_connection |= is_dead
        self.is_probing = False
        if self._has_answered_probe and is_dead:
            self._has_answered_probe = False
            self._connect_with_suffix(endpoint)
        elif endpoint in self._due_for_probe and not self._has_answered_probe:
            self._due_for_probe.remove(endpoint)
            self.is_probing = True
            self._connect_with_suffix(endpoint)
        else:
            if self._has_left_dead_connection and self._sock.routing_id:
                self._due_for_probe.add(endpoint)
            self._connect(endpoint)

    def _connect_with_suffix(self, endpoint: str) -> None:
        """Connect with a random suffix on the application's routing id."""
        sock = self._sock
        own = cast("bytes", sock.routing_id)
        suffix = b"-" + secrets.token_hex(8).encode()
        sock.routing_id = own[: _MAX_ROUTING_ID - len(suffix)] + suffix
        try:
            self._connect(endpoint)  # the connection keeps its own copy of the options
        finally:
            sock.routing_id = own

    def _disconnect(self, is_dead: bool) -> bool:
        """Close the connection, and return whether there was one."""
        sock = self._sock
        linger = sock.linger
        if is_dead and linger:
            sock.linger = _DEAD_LINGER
        try:
            sock.disconnect(self._connected)
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:
                raise
            # The application has disconnected the socket from this address, so assume that it
            # manages the connection itself.
            return False
        finally:
            sock.linger = linger
        return True


class _Server:
    """A server's address as the application gave it, and the endpoints that its name resolves to.

    The socket first connects to the name's first IP address. If the server doesn't answer there,
    the socket tries each other IP address in turn.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.resolved: list[str] = []
        """The endpoints of the name's other IP addresses."""
        self._tried = 0
        """How many of `resolved` have been tried in this round."""

    def next_endpoint(self) -> str | None:
        """Return the next endpoint to try, or None if this round is over."""
        if self._tried < len(self.resolved):
            self._tried += 1
            return self.resolved[self._tried - 1]
        self._tried = 0
        return None

    def forget(self) -> None:
        """Drop the IP addresses, which may be outdated when the server next fails."""
        self.resolved = []
        self._tried = 0
