"""Listening sockets: the supervisor opens them, and the workers accept from them.

Every worker has its own socket for each listener (SO_REUSEPORT), and the kernel distributes new
connections. The supervisor keeps all sockets open: connections to a worker that dies wait for the
next one, and a restart passes the sockets on. So no client is ever refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from ciphermq.errors import ListenFailed
from ciphermq.proxy import limits
from ciphermq.proxy.addresses import OUT_OF_RESOURCES, Address
from ciphermq.proxy.model import Listener
from ciphermq.telemetry import get_logger

_LISTEN: Final = "0A"
"""The state of a listening socket in /proc/net/tcp."""

_log = get_logger("proxy.listeners")

OnAccept = Callable[[socket.socket, Address, Listener], None]


def open_sockets(
    listener: Listener, count: int, own: Collection[socket.socket] = ()
) -> list[socket.socket]:
    """Open `count` listening sockets for every address of `listener`.

    `own`: our sockets at the same port. `ListenFailed` when another program uses the port, or this
    machine lacks the address.
    """
    opened: list[socket.socket] = []
    try:
        for family, address in _addresses(listener):
            # With SO_REUSEPORT we would silently share the port with another program of this user.
            # A first socket without it detects that, or the system's list, if we have the port too.
            if not own:
                _open(family, address, shared=False).close()
            elif _listening(listener.port) - {
                os.fstat(one.fileno()).st_ino for one in (*own, *opened)
            }:
                raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
            opened += [_open(family, address, shared=True) for _ in range(count)]
    except OSError as error:
        for sock in opened:
            sock.close()
        raise ListenFailed(_sentence(listener, error)) from error
    return opened


def _listening(port: int) -> set[int]:
    """The inodes of all sockets that listen at a port, of any process."""
    found = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(FileNotFoundError):  # a machine without IPv6
            for line in Path(table).read_text().splitlines()[1:]:
                _, local, _, state, *_, inode = line.split()[:10]
                if state == _LISTEN and int(local.rpartition(":")[2], 16) == port:
                    found.add(int(inode))
    return found


def _addresses(listener: Listener) -> list[tuple[socket.AddressFamily, Address]]:
    """The addresses to listen on. IPv4 and IPv6 have separate sockets, so that a client's address
    has only one form (not ``::ffff:192.0.2.1``)."""
    if listener.address:
        found = socket.getaddrinfo(
            listener.address,
            listener.port,
            type=socket.SOCK_STREAM,
            flags=socket.AI_NUMERICHOST | socket.AI_PASSIVE,
        )
        return [(found[0][0], (str(found[0][4][0]), listener.port))]
    everywhere = [(socket.AF_INET, ("0.0.0.0", listener.port))]  # noqa: S104  (asked for)
    if _has_ipv6():
        everywhere.append((socket.AF_INET6, ("::", listener.port)))
    return everywhere


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as sock:
            sock.bind(("::1", 0))
    except OSError:
        return False
    return True


def _open(family: socket.AddressFamily, address: Address, *, shared: bool) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Accepted sockets inherit these options, also those that come before a worker has set its
        # own (`endpoint.prepare`).
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, round(limits.PROXY_STALL_TIMEOUT))
        sock.bind(address)
        sock.listen(limits.PROXY_BACKLOG)
    except BaseException:
        sock.close()
        raise
    return sock


def _sentence(listener: Listener, error: OSError) -> str:
    place = (
        f"{listener.address} port {listener.port}"
        if listener.address
        else (f"port {listener.port}")
    )
    reasons = {
        errno.EADDRINUSE: "another program listens there",
        errno.EADDRNOTAVAIL: "this machine has no such address",
        errno.EACCES: "ports below 1024 need CAP_NET_BIND_SERVICE",
    }
    return f"Can't listen on {place}: {reasons.get(error.errno or 0, error.strerror or error)}."


def shares(sockets: Sequence[socket.socket], workers: int) -> list[list[socket.socket]]:
    """Distribute all sockets among the workers. Some workers get none if there are too few, as
    after a restart with more workers."""
    return [list(sockets[worker::workers]) for worker in range(workers)]


PROXY_ACCEPTS_AT_ONCE: Final = 64
"""Connections that are accepted at a time, so that many new ones don't delay the open ones."""

PROXY_ACCEPT_PAUSE: Final = 1.0
"""How long a worker accepts nothing after it has run out of descriptors."""


class Acceptor:
    """Accepts new connections as long as there are descriptors for them.

    A session needs two descriptors. At `most` sessions, or when the process or the machine has no
    descriptors left, accepting pauses. New connections wait in the kernel, and existing sessions
    are not affected.
    """

    def __init__(self, on_accept: OnAccept, held: Callable[[], int], most: int) -> None:
        """`held` returns the current number of sessions."""
        self._on_accept = on_accept
        self._held = held
        self._most = most
        self._loop = asyncio.get_running_loop()
        self._sockets: dict[Listener, list[socket.socket]] = {}
        self._resume: asyncio.TimerHandle | None = None
        # Closed while descriptors are scarce, so that the log and the control socket still work.
        self._spare: int | None = os.open(os.devnull, os.O_RDONLY)
        self.refused = 0
        """How often accepting has paused."""

    @property
    def accepting(self) -> bool:
        """Whether new connections are accepted now."""
        return self._resume is None and bool(self._sockets)

    @property
    def sockets(self) -> list[socket.socket]:
        """All that it accepts from."""
        return [sock for sockets in self._sockets.values() for sock in sockets]

    def add(self, listener: Listener, sock: socket.socket) -> None:
        """Accept from `sock`, which this object owns from now on."""
        sock.setblocking(False)
        self._sockets.setdefault(listener, []).append(sock)
        if self._resume is None:
            self._watch(sock, listener)

    def remove(self, listeners: Iterable[Listener], *, drain_backlog: bool = True) -> None:
        """Close these listeners' sockets. `drain_backlog`: first accept the waiting connections,
        which closing would reset."""
        for listener in list(listeners):
            for sock in self._sockets.pop(listener, []):
                self._loop.remove_reader(sock.fileno())
                if drain_backlog and self._resume is None:
                    self._accept(sock, listener, limits.PROXY_BACKLOG)
                sock.close()

    def close(self, *, drain_backlog: bool) -> None:
        self.remove(self._sockets, drain_backlog=drain_backlog)
        if self._resume is not None:
            self._resume.cancel()
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None

    def _watch(self, sock: socket.socket, listener: Listener) -> None:
        at_once = PROXY_ACCEPTS_AT_ONCE
        self._loop.add_reader(sock.fileno(), self._accept, sock, listener, at_once)

    def _accept(self, sock: socket.socket, listener: Listener, at_once: int) -> None:
        for _ in range(at_once):
            if self._held() >= self._most:
                self._pause(f"{self._most} sessions are the most that its descriptors allow")
                return
            try:
                connection, address = sock.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in OUT_OF_RESOURCES:
                    self._pause(error.strerror or "no descriptors")
                    return
                # The client has disconnected, or the network has reported an error for it.
                continue
            connection.setblocking(False)
            self._on_accept(connection, (address[0], address[1]), listener)

    def _pause(self, reason: str) -> None:
        """Accept nothing for a moment. The sockets stay open, so new connections wait."""
        if self._resume is not None:
            return
        self.refused += 1
        if self._spare is not None:
            os.close(self._spare)
            self._spare = None
        for sockets in self._sockets.values():
            for sock in sockets:
                self._loop.remove_reader(sock.fileno())
        self._resume = self._loop.call_later(PROXY_ACCEPT_PAUSE, self._again)
        _log.error(
            "no new connections are accepted until descriptors are free",
            reason=reason,
            sessions=self._held(),
            remedy="raise the limit on open files (LimitNOFILE), or add workers",
        )

    def _again(self) -> None:
        self._resume = None
        try:
            if self._spare is None:
                self._spare = os.open(os.devnull, os.O_RDONLY)
        except OSError:
            self._resume = self._loop.call_later(PROXY_ACCEPT_PAUSE, self._again)
            return
        if self._held() >= self._most:
            self._resume = self._loop.call_later(PROXY_ACCEPT_PAUSE, self._again)
            return
        _log.info("new connections are accepted again", sessions=self._held())
        for listener, sockets in self._sockets.items():
            for sock in sockets:
                self._watch(sock, listener)


class ListeningSockets:
    """All listening sockets of the proxy, in the supervisor."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._open: dict[Listener, list[socket.socket]] = {}

    def prepare(self, wanted: Sequence[Listener]) -> dict[Listener, list[socket.socket]]:
        """Open the sockets that `wanted` still needs; nothing else changes until `settle`.

        A listener that only changes its options (TLS, PROXY header) keeps its sockets. After
        `ListenFailed` none of the new sockets is open.
        """
        by_key = {old.key: old for old in self._open if old not in wanted}
        prepared: dict[Listener, list[socket.socket]] = {}
        try:
            for listener in wanted:
                if listener in self._open:
                    continue
                former = by_key.get(listener.key)
                if former is not None:
                    prepared[listener] = [sock.dup() for sock in self._open[former]]
                else:
                    own = [
                        sock
                        for sockets in (self._open, prepared)
                        for other, some in sockets.items()
                        if other.port == listener.port
                        for sock in some
                    ]
                    prepared[listener] = open_sockets(listener, self._workers, own)
        except (ListenFailed, OSError):
            close_sockets(prepared)
            raise
        return prepared

    def settle(
        self, wanted: Sequence[Listener], prepared: dict[Listener, list[socket.socket]]
    ) -> None:
        """Add the prepared sockets, and close those that aren't wanted any more."""
        for listener in [one for one in self._open if one not in wanted]:
            close_sockets({listener: self._open.pop(listener)})
        self._open.update(prepared)

    def adopt(self, listeners: Sequence[Listener], descriptors: Sequence[int]) -> None:
        """Add sockets that another process has opened, with the listener of each."""
        for listener, descriptor in zip(listeners, descriptors, strict=True):
            self._open.setdefault(listener, []).append(socket.socket(fileno=descriptor))

    def of(
        self, worker: int, listeners: Iterable[Listener] | None = None
    ) -> tuple[tuple[Listener, ...], list[int]]:
        """One worker's sockets, for these listeners or for all."""
        wanted = self._open if listeners is None else listeners
        return _flat({one: shares(self._open[one], self._workers)[worker] for one in wanted})

    def all(self) -> tuple[tuple[Listener, ...], list[int]]:
        return _flat(self._open)

    def close(self) -> None:
        """Close the sockets in this process; others keep their copies."""
        close_sockets(self._open)
        self._open.clear()


def _flat(
    sockets: Mapping[Listener, Sequence[socket.socket]],
) -> tuple[tuple[Listener, ...], list[int]]:
    pairs = [(listener, sock.fileno()) for listener, some in sockets.items() for sock in some]
    return tuple(listener for listener, _ in pairs), [descriptor for _, descriptor in pairs]


def close_sockets(sockets: Mapping[Listener, Sequence[socket.socket]]) -> None:
    """Close all these sockets."""
    for some in sockets.values():
        for sock in some:
            sock.close()
