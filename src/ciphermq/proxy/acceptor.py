"""Accepts connections in a worker, from the listening sockets that the supervisor has opened."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable
from typing import Final

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.proxy import limits
from ciphermq.proxy.addresses import OUT_OF_RESOURCES, Address
from ciphermq.proxy.model import Listener

_log = get_logger("proxy.listeners")

OnAccept = Callable[[socket.socket, Address, Listener], None]


PROXY_ACCEPTS_AT_ONCE: Final = 64
"""The most connections that a worker accepts in one iteration of its event loop.

The limit keeps a burst of new clients from delaying open sessions.
"""

PROXY_ACCEPT_PAUSE: Final = 1.0
"""How long a worker accepts nothing after it has run out of descriptors."""


class Acceptor:
    """Accepts new connections as long as there are descriptors for them.

    A session needs two descriptors. Accepting pauses when the number of sessions reaches the
    argument `most`, or when the process or the machine has no descriptors left. New connections
    wait in the kernel, and existing sessions are not affected.
    """

    def __init__(self, on_accept: OnAccept, held: Callable[[], int], most: int) -> None:
        """Call `on_accept` with each new connection, while `held()` is below `most`.

        `held` returns the current number of sessions.
        """
        self._on_accept = on_accept
        self._held = held
        self._most = most
        self._loop = asyncio.get_running_loop()
        self._sockets: dict[Listener, list[socket.socket]] = {}
        self._resume: asyncio.TimerHandle | None = None
        # Keep one file descriptor in reserve. When descriptors run out, `_pause` closes it, so that
        # the worker can still open one file.
        self._spare: int | None = os.open(os.devnull, os.O_RDONLY)
        self._outage = OutageLog(_log, None)
        self.refused = 0
        """How many times the worker has paused accepting connections for lack of resources."""

    @property
    def accepting(self) -> bool:
        """Whether new connections are accepted now."""
        return self._resume is None and bool(self._sockets)

    @property
    def sockets(self) -> list[socket.socket]:
        """All listening sockets."""
        return [sock for sockets in self._sockets.values() for sock in sockets]

    def add(self, listener: Listener, sock: socket.socket) -> None:
        """Accept from `sock`, which this object owns from now on."""
        sock.setblocking(False)
        self._sockets.setdefault(listener, []).append(sock)
        if self._resume is None:
            self._watch(sock, listener)

    def remove(self, listeners: Iterable[Listener], *, drain_backlog: bool = True) -> None:
        """Close these listeners' sockets.

        Closing a socket resets the connections that wait in its backlog. With `drain_backlog`,
        those connections are accepted first.
        """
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
                self._pause(f"the limit on open files allows only {self._most} sessions")
                return
            try:
                connection, address = sock.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in OUT_OF_RESOURCES:
                    self._pause(error.strerror or "no descriptors")
                    return
                # This one connection has failed, for example because its client has disconnected.
                # Go on with the next.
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
        self._outage.error(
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
        self._outage.end()
        _log.info("new connections are accepted again", sessions=self._held())
        for listener, sockets in self._sockets.items():
            for sock in sockets:
                self._watch(sock, listener)
