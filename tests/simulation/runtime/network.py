"""TCP between simulated processes: ordered bytes with latency, a window, and faults.

No choice depends on the length of OpenSSL's handshake messages, which differs from run to run.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from simulation.runtime.process import Process, current
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.transport import SocketTransport

ADDRESS: Final = ("127.0.0.1", 7443)
"""The broker's address. No real socket is opened."""

Packet = bytes | OSError
"""Data, the end of the stream if it is empty, or a reset."""


def _reset() -> OSError:
    return ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")


class _Watched(ABC):
    """A socket whose readiness an event loop can wait for."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self._reader: Callable[[], object] | None = None
        self._polling = False

    @property
    @abstractmethod
    def readable(self) -> bool:
        """Whether there is something to read or to accept."""

    def watch(self, reader: Callable[[], object] | None) -> None:
        """Call `reader` for as long as there is something to read."""
        self._reader = reader
        self.poll()

    def poll(self) -> None:
        """Call the reader soon, if there is a reason."""
        if self._reader is not None and self.readable and not self._polling:
            self._polling = True
            self.process.loop.call_soon(self._read)

    def _read(self) -> None:
        self._polling = False
        if self._reader is not None and self.readable:
            self._reader()
            self.poll()


class Endpoint(_Watched):
    """One end of a connection."""

    def __init__(self, network: Network, process: Process, address: tuple[str, int]) -> None:
        super().__init__(process)
        self.address = address
        self.peer: Endpoint
        self.closed = False
        self.silent = False
        """Whether all that it sends is lost."""
        self.stalled_until = 0.0
        self.on_space: Callable[[], None] = lambda: None
        self._network = network
        self._scheduler = process.scheduler
        self._received: deque[Packet] = deque()
        self._under_way: deque[Packet] = deque()
        self._unread = 0
        """Bytes that it has sent and the peer has not read."""
        self._writes = 0
        self._last_arrival = 0.0
        process.on_kill.append(self._killed)

    # --- as a socket ----------------------------------------------------------------------------

    @property
    def readable(self) -> bool:
        return bool(self._received)

    def recv(self, most: int, flags: int = 0) -> bytes:
        """Take what has arrived, as a non-blocking socket does."""
        data = bytearray()
        while self._received and len(data) < most:
            first = self._received[0]
            if isinstance(first, OSError) and not data:
                raise first
            if isinstance(first, OSError) or not first:
                return self._taken(data)
            if flags & socket.MSG_PEEK:
                return first[:most]
            self._received.popleft()
            if rest := first[most - len(data) :]:
                self._received.appendleft(rest)
            data += first[: most - len(data)]
        if not data:
            raise BlockingIOError
        return self._taken(data)

    def _taken(self, data: bytearray) -> bytes:
        peer = self.peer
        was_full = peer._unread >= self._network.window
        peer._unread -= len(data)
        if was_full:
            peer.process.after(self._network.latency(), lambda: peer.on_space())
        return bytes(data)

    def send(self, data: bytes) -> int:
        """Send as much as the window allows; return how much that is."""
        data = data[: max(0, self._network.window - self._unread)]
        if data:
            self._unread += len(data)
            self._writes += 1
            choices, at = self._scheduler.random("network"), 0
            if self._writes > self._network.whole_writes and choices.random() < 0.2:
                at = int(len(data) * choices.random())
            for part in filter(None, (data[:at], data[at:])):
                self._transmit(part)
        return len(data)

    def shutdown(self) -> None:
        """End the stream to the peer."""
        self._transmit(b"")

    def close(self) -> None:
        """End the connection; with a reset if data is unread, as Linux does."""
        if not self.closed:
            self.closed = True
            self.watch(None)
            unread = any(isinstance(each, bytes) and each for each in self._received)
            self._transmit(_reset() if unread else b"")

    def setblocking(self, _: bool) -> None:
        """It never blocks."""

    def setsockopt(self, *_: int) -> None:
        """It has no options."""

    def fileno(self) -> int:
        """A descriptor that `os.fstat` takes."""
        return self._network.descriptor

    def transport(self, protocol: Any) -> SocketTransport:
        """Let `protocol` use the connection."""
        return SocketTransport(self, protocol)

    # --- on the wire ----------------------------------------------------------------------------

    def _transmit(self, packet: Packet) -> None:
        now = self._scheduler.now
        self._last_arrival = max(self._last_arrival, now + self._network.latency())
        self._under_way.append(packet)
        self._scheduler.after(self._last_arrival - now, self._arrive)

    def _arrive(self) -> None:
        if (left := self.stalled_until - self._scheduler.now) > 0:
            self._scheduler.after(left, self._arrive)
            return
        packet = self._under_way.popleft()
        if self.silent:
            return
        if not self.peer.closed:
            self.peer._receive(packet)
        elif isinstance(packet, bytes) and packet:
            self.peer._transmit(_reset())

    def _receive(self, packet: Packet) -> None:
        self._received.append(packet)
        self.poll()

    def reset(self) -> None:
        """Tell this end that the connection is broken."""
        self._receive(_reset())

    def _killed(self, power_cut: bool) -> None:
        self.silent |= power_cut
        self.close()


class ListeningSocket(_Watched):
    """The broker's socket."""

    def __init__(self, process: Process) -> None:
        super().__init__(process)
        self.backlog: deque[Endpoint] = deque()
        self.closed = False

    @property
    def readable(self) -> bool:
        return bool(self.backlog)

    def getsockname(self) -> tuple[str, int]:
        return ADDRESS

    def accept(self) -> tuple[Endpoint, tuple[str, int]]:
        if not self.backlog:
            raise BlockingIOError
        endpoint = self.backlog.popleft()
        return endpoint, endpoint.peer.address

    def close(self) -> None:
        self.closed = True
        while self.backlog:
            self.backlog.popleft().close()


class Network:
    """All connections of a simulation."""

    def __init__(self, scheduler: Scheduler, latency: float, window: int, descriptor: int) -> None:
        """`latency`: the usual most, in seconds; `window`: the bytes that may be unread."""
        self.window = window
        self.descriptor = descriptor
        self.whole_writes = 0
        """How many of each end's first writes are never split."""
        self.on_connection: list[Callable[[], None]] = []
        """Each is called once, when a client has connected and the broker has yet to accept."""
        self._scheduler = scheduler
        self._latency = latency
        self._listener: ListeningSocket | None = None
        self._clients: list[Endpoint] = []

    def latency(self) -> float:
        """Seconds that the next packet takes."""
        return self._latency * self._scheduler.random("network").uniform(0.1, 1)

    def connections(self) -> list[Endpoint]:
        """The clients' ends of the connections that work."""
        return [each for each in self._clients if not (each.closed or each.silent)]

    def listen(self, _where: object) -> ListeningSocket:
        """Listen in the calling process."""
        self._listener = ListeningSocket(current(self._scheduler))
        return self._listener

    async def connect(self, _where: object) -> Endpoint:
        """Connect the calling process to the broker."""
        await asyncio.sleep(self.latency())
        listener = self._listener
        if listener is None or listener.closed or not listener.process.alive:
            raise ConnectionRefusedError
        address = (ADDRESS[0], 40_000 + len(self._clients))
        client = Endpoint(self, current(self._scheduler), address)
        server = Endpoint(self, listener.process, ADDRESS)
        client.peer, server.peer = server, client
        self._clients.append(client)
        listener.backlog.append(server)
        listener.poll()
        if self.on_connection:
            self.on_connection.pop(0)()
        return client

    def break_connection(self, client: Endpoint, *, told: tuple[Endpoint, ...]) -> None:
        """Lose all that is under way and will be sent. Only the ends in `told` notice it."""
        client.silent = client.peer.silent = True
        for end in told:
            self._scheduler.after(self.latency(), end.reset)
