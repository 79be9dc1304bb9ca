"""Listening sockets: the supervisor opens them, and the workers accept from them.

Every worker has its own socket for each listener (SO_REUSEPORT), and the kernel distributes new
connections. The supervisor keeps all sockets open, so that no client is refused when a process is
replaced. If a worker dies, new connections wait in its sockets until the next worker has started.
If the whole proxy restarts, the old supervisor passes the sockets to the new one.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from ciphermq.errors import ListenFailed
from ciphermq.proxy import limits
from ciphermq.proxy.addresses import Address
from ciphermq.proxy.model import Listener

_LISTEN: Final = "0A"
"""The state of a listening socket in /proc/net/tcp."""


def open_sockets(
    listener: Listener, count: int, own: Collection[socket.socket] = ()
) -> list[socket.socket]:
    """Open `count` listening sockets for every address of `listener`.

    `own` holds the sockets that the proxy already has on the same port. Raises `ListenFailed` if
    another program uses the port, or this machine doesn't have the address.
    """
    opened: list[socket.socket] = []
    try:
        for family, address in _addresses(listener):
            # With SO_REUSEPORT the proxy would silently share the port with another program of the
            # same user. So first bind a test socket without that option, which fails if the port is
            # in use. That test can't work if the proxy itself already listens on the port. In that
            # case, search the kernel's socket table for other programs' sockets.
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
        raise ListenFailed(_failure_text(listener, error)) from error
    return opened


def _listening(port: int) -> set[int]:
    """Return the inodes of the sockets of all processes that listen on this port."""
    found = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(FileNotFoundError):  # a machine without IPv6
            for line in Path(table).read_text().splitlines()[1:]:
                _, local, _, state, *_, inode = line.split()[:10]
                if state == _LISTEN and int(local.rpartition(":")[2], 16) == port:
                    found.add(int(inode))
    return found


def _addresses(listener: Listener) -> list[tuple[socket.AddressFamily, Address]]:
    """Return the addresses to listen on. IPv4 and IPv6 get separate sockets, so that an IPv4 client
    never appears as ``::ffff:192.0.2.1``.
    """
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
        # Accepted sockets inherit these options. Set them here too, because clients can connect
        # before a worker has set its own options on this socket (`endpoint.prepare`).
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, round(limits.PROXY_STALL_TIMEOUT))
        sock.bind(address)
        sock.listen(limits.PROXY_BACKLOG)
    except BaseException:
        sock.close()
        raise
    return sock


def _failure_text(listener: Listener, error: OSError) -> str:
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


class ListeningSockets:
    """All listening sockets of the proxy, in the supervisor."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._open: dict[Listener, list[socket.socket]] = {}

    def prepare(self, wanted: Sequence[Listener]) -> dict[Listener, list[socket.socket]]:
        """Open and return the sockets that the listeners in `wanted` still need.

        They are not used until they are passed to `settle`. A listener that only changes its
        options (TLS, PROXY header) keeps its sockets. If `ListenFailed` is raised, all new sockets
        have been closed again.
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
        except ListenFailed, OSError:
            close_sockets(prepared)
            raise
        return prepared

    def settle(
        self, wanted: Sequence[Listener], prepared: dict[Listener, list[socket.socket]]
    ) -> None:
        """Start using the sockets from `prepare`, and close those that are no longer `wanted`."""
        for listener in [one for one in self._open if one not in wanted]:
            close_sockets({listener: self._open.pop(listener)})
        self._open.update(prepared)

    def adopt(self, listeners: Sequence[Listener], descriptors: Sequence[int]) -> None:
        """Take ownership of sockets that another process has opened. `listeners` has one entry for
        each descriptor.
        """
        for listener, descriptor in zip(listeners, descriptors, strict=True):
            self._open.setdefault(listener, []).append(socket.socket(fileno=descriptor))

    def of(
        self, worker: int, listeners: Iterable[Listener] | None = None
    ) -> tuple[tuple[Listener, ...], list[int]]:
        """Return one worker's sockets as two parallel sequences, of listeners and of descriptors.
        If `listeners` is given, include only their sockets.
        """
        wanted = self._open if listeners is None else listeners
        return _flat({one: shares(self._open[one], self._workers)[worker] for one in wanted})

    def all(self) -> tuple[tuple[Listener, ...], list[int]]:
        return _flat(self._open)

    def close(self) -> None:
        """Close the sockets in this process. Other processes keep their copies open."""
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
