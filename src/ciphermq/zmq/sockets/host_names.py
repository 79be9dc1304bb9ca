"""Looks up the host names in a socket's endpoints, so that ZeroMQ gets only IP addresses.

ZeroMQ looks a name up in its I/O thread, which all sockets of a context share. While a name server
is silent, no connection of that context moves a byte. So each look-up runs in a thread of its own,
and the socket connects when the result is there.

Given a name, ZeroMQ would also look it up again whenever it has lost the connection. It doesn't
tell us of such a loss, so we repeat the look-up at intervals. The socket moves when the name no
longer has the connected address, and ZeroMQ no longer answers at that address. The second condition
protects a healthy connection from a name server that gives other addresses in each answer.
"""

from __future__ import annotations

import errno
import ipaddress
import math
import re
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

import zmq
from ciphermq._common.process import threads
from ciphermq._common.telemetry import OutageLog, get_logger

ZMQ_LOOK_UP_INTERVAL: Final = 5.0
"""How often a socket looks up the host name that it is connected to, to notice a new address."""

_URGENT_INTERVAL: Final = 0.2
"""The interval instead, while a name has no address or its server doesn't answer."""

_PROBE_TIMEOUT: Final = 3.0
"""Seconds for which a former address may be silent before it counts as gone. TCP repeats a lost
first packet within this time."""

_SIGNATURE: Final = b"\xff\0\0\0\0\0\0\0\x01\x7f"
"""The bytes with which each side begins a connection in ZeroMQ's wire protocol."""

_TCP_ENDPOINT: Final = re.compile(
    r"tcp://(?=[A-Za-z0-9\[:])(?P<source>[\w.:%;\[\]*-]*;)?"
    r"(?P<host>[\w.:%\[\]*-]+):(?P<port>\d[\w.%\[\]*-]*)",
    re.ASCII,
)
"""The TCP endpoints that ZeroMQ's `connect` accepts. It refuses all others without a look-up."""

_log = get_logger("net.zmq")

Options = dict[int, int | bytes]
"""Values of ZeroMQ's socket options."""


class NamedEndpoint(NamedTuple):
    """A TCP endpoint whose host is a name."""

    source: str
    """The source address with its ";", or "" if the endpoint has none."""
    host: str
    port: str

    @classmethod
    def parse(cls, address: object) -> NamedEndpoint | None:
        """Return the endpoint's parts, or None if ZeroMQ needs no look-up for `address`."""
        match = _TCP_ENDPOINT.fullmatch(address) if isinstance(address, str) else None
        if match is None:
            return None
        host = match["host"].strip("[]")
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return cls(match["source"] or "", host, match["port"])
        return None

    def at(self, ip: str) -> str:
        """Return this endpoint with an IP address in place of the name."""
        return f"tcp://{self.source}{f'[{ip}]' if ':' in ip else ip}:{self.port}"


class Dialler(Protocol):
    """The socket that `HostNames` connects."""

    def connect_to_ip(self, endpoint: str, options: Options) -> None:
        """Connect, with these options for this connection only."""

    def disconnect_from_ip(self, endpoint: str) -> None:
        """End the connection that `connect_to_ip` has made."""


class _LookUp:
    """One look-up in a daemon thread.

    The process's shared pool won't do, because look-ups that get no answer could occupy all its
    threads.
    """

    def __init__(self, name: _Name, on_done: Callable[[], None]) -> None:
        self.ips: list[str] = []
        """The name's addresses, or none if the look-up has failed."""
        self.failure = "no thread could start"
        """Why the look-up has found no address."""
        self.gone = ""
        """The connected address, if the name no longer has it and ZeroMQ doesn't answer there."""
        self.ended: float | None = None
        """When the look-up ended, or None while it runs."""
        arguments = name.endpoint, name.family, name.connected, on_done
        try:
            threads.Thread(
                target=self._run, args=arguments, name="ciphermq zmq look-up", daemon=True
            ).start()
        except RuntimeError:  # no thread can start now, which counts as a failed look-up
            self.ended = time.monotonic()

    def _run(
        self, endpoint: NamedEndpoint, family: int, connected: str, on_done: Callable[[], None]
    ) -> None:
        try:
            found = socket.getaddrinfo(endpoint.host, None, family, socket.SOCK_STREAM)
            self.ips = list(dict.fromkeys(str(each[4][0]) for each in found))
        except (OSError, UnicodeError) as error:
            self.failure = str(error)
        is_outdated = connected and self.ips and connected not in self.ips
        if is_outdated and not _answers(connected, endpoint.port):
            self.gone = connected
        self.ended = time.monotonic()
        on_done()


def _answers(ip: str, port: str) -> bool:
    """Return whether a ZeroMQ socket answers at this address.

    A connection alone proves nothing, because a load balancer or a container's port forwarder
    accepts connections even after the peer behind it has gone.
    """
    try:
        with socket.create_connection((ip, int(port)), _PROBE_TIMEOUT) as probe:
            probe.sendall(_SIGNATURE)
            return probe.recv(1) == _SIGNATURE[:1]
    except OSError, ValueError, OverflowError:
        return False


@dataclass
class _Name:
    """What is known of one endpoint with a name. It outlasts a disconnect, because a client that
    fails over may come back, and a slow look-up may end only after the client has left.
    """

    endpoint: NamedEndpoint
    family: int = socket.AF_INET
    options: Options = field(default_factory=dict)
    """The socket's options at the time of `connect`."""
    is_wanted: bool = False
    """Whether `connect` was called, and `disconnect` has not been called since."""
    connected: str = ""
    """The IP address that ZeroMQ has got, or "" if it has got none."""
    ips: list[str] = field(default_factory=list)
    """The result of the latest look-up that succeeded."""
    looked_up: float = -math.inf
    """When the latest look-up ended."""
    look_up: _LookUp | None = None
    outage: OutageLog = field(
        default_factory=lambda: OutageLog(_log, "a host name can be looked up again")
    )


class HostNames:
    """The endpoints with names that one socket connects to. Callers hold the socket's guard."""

    def __init__(self) -> None:
        self.has_result = False
        """Whether a look-up has ended since the last call of `follow`."""
        self.on_result: Callable[[], object] = lambda: None
        """Called in a look-up's thread when it ends, to have the socket's owner call `follow`."""
        self._names: dict[str, _Name] = {}

    def connect(self, address: str, endpoint: NamedEndpoint, family: int, options: Options) -> None:
        """Have `follow` connect to `address`, as soon as its name has been looked up."""
        name = self._names.setdefault(address, _Name(endpoint))
        if name.is_wanted:
            return
        name.is_wanted, name.family, name.options = True, family, options
        ended = name.look_up.ended if name.look_up is not None else None
        if ended is not None and time.monotonic() - ended > ZMQ_LOOK_UP_INTERVAL:
            name.look_up = None  # that result may be outdated
        if name.look_up is None:
            name.look_up = _LookUp(name, self._note_result)
        elif name.look_up.ended is not None:
            self._note_result()

    def disconnect(self, sock: Dialler, address: object) -> bool:
        """Undo `connect`, and return whether it had been called with `address`."""
        name = self._names.get(address) if isinstance(address, str) else None
        if name is None or not name.is_wanted:
            return False
        name.is_wanted = False
        _leave(sock, name)
        return True

    def lacks_address(self) -> bool:
        """Return whether a connection still waits for its name's address."""
        return any(name.is_wanted and not name.connected for name in self._names.values())

    def other_endpoints(self, address: str) -> list[str]:
        """Return an endpoint for each of the name's addresses besides the connected one."""
        name = self._names.get(address)
        if name is None or not name.connected:
            return []
        return [name.endpoint.at(ip) for ip in name.ips if ip != name.connected]

    def look_up_again(self, *, is_urgent: bool = False) -> None:
        """Begin the look-ups that are due. `is_urgent` says that the server doesn't answer."""
        now = time.monotonic()
        for name in self._names.values():
            if name.is_wanted and name.look_up is None:
                interval = _URGENT_INTERVAL
                if name.connected and not is_urgent:
                    interval = ZMQ_LOOK_UP_INTERVAL
                if now - name.looked_up >= interval:
                    name.look_up = _LookUp(name, self._note_result)
            elif name.is_wanted and name.look_up and name.look_up.ended is not None:
                self.has_result = True  # a look-up whose thread couldn't start reports nothing

    def follow(self, sock: Dialler) -> bool:
        """Connect as the ended look-ups say. Return whether a connection was left for another."""
        self.has_result = has_moved = False
        for name in self._names.values():
            look_up = name.look_up
            if not name.is_wanted or look_up is None or look_up.ended is None:
                continue
            name.look_up, name.looked_up = None, look_up.ended
            if look_up.ips:
                name.outage.end(host=name.endpoint.host)
            else:
                name.outage.warning(
                    "a host name can't be looked up",
                    host=name.endpoint.host,
                    reason=look_up.failure,
                )
            # While the name server fails, the last known addresses are the best guess.
            name.ips = look_up.ips or name.ips
            if name.connected and name.connected == look_up.gone:
                _leave(sock, name)
                has_moved = True
            if name.ips and not name.connected:
                sock.connect_to_ip(name.endpoint.at(name.ips[0]), name.options)
                name.connected = name.ips[0]
        return has_moved

    def _note_result(self) -> None:
        self.has_result = True
        self.on_result()


def _leave(sock: Dialler, name: _Name) -> None:
    ip, name.connected = name.connected, ""
    if not ip:
        return
    try:
        sock.disconnect_from_ip(name.endpoint.at(ip))
    except zmq.ZMQError as error:
        # The connection is gone already if another name had the same address, and was left first.
        if error.errno != errno.ENOENT:
            raise
