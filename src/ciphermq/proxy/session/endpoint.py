"""One of a session's two connections: a non-blocking socket, and bytes that it hasn't accepted yet.

`connect` opens the one to a backend: it looks up the name, opens TCP, sends a PROXY header and
starts TLS.

All connections of a worker read into one buffer. What was read is scanned and sent on before
anything else is read. So an idle connection needs no buffer, and data is copied only from and to
the kernel. Only what a slow peer doesn't accept is kept, and then the other side is not read until
that has been sent. The event loop's own transports send after the callback has returned, so they
would need a copy of everything.

TLS is on the socket itself (`ssl.SSLSocket`): OpenSSL sends an alert to the peer when a handshake
fails, and records are decrypted into the shared buffer. OpenSSL may hold decrypted bytes while the
kernel has none, so readiness of the socket is not enough: a read that fills the buffer is followed
by another one.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import math
import os
import select
import socket
import ssl
import struct
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, ClassVar, Final, NamedTuple

from ciphermq.errors import (
    CipherMQError,
    ConnectFailed,
    ConnectionLost,
    HostUnknown,
    TlsFailed,
    WaitTimeout,
)
from ciphermq.limits import MIB
from ciphermq.proxy import limits
from ciphermq.proxy.addresses import NOWHERE, OUT_OF_RESOURCES
from ciphermq.proxy.amqp.frames import Fragmenter
from ciphermq.proxy.amqp.methods import CLOSE_OK
from ciphermq.proxy.model import Backend, ProxyTimeouts
from ciphermq.proxy.session import proxy_header
from ciphermq.proxy.session.proxy_header import ClientAddress
from ciphermq.proxy.session.tls import TlsContexts

BUFFER: Final = bytearray(limits.PROXY_BUFFER)
"""All connections read into this buffer. It is free again when the callback that filled it
returns."""
VIEW: Final = memoryview(BUFFER)
_WHOLE: Final = limits.PROXY_BUFFER
_SMALL: Final = VIEW[: limits.PROXY_SMALL_BUFFER]

STALLED: Final = 1
"""A reason not to read: the other side doesn't accept what was read."""
PAUSED: Final = 2
"""A reason not to read: the connection is paused."""
PACED: Final = 4
"""A reason not to read: the data rate is exceeded."""
WAITING: Final = 8
"""A reason not to read: nothing handles received data now."""

_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_NOW: Final = struct.pack("ii", 1, 0)
_IN: Final = select.EPOLLIN
_OUT: Final = select.EPOLLOUT


_NOTHING: Final = bytearray()
"""What is unsent at most connections; nobody adds to it."""


class UnsentBytes:
    """Bytes that slow peers have not accepted, for all sessions of a worker."""

    total = 0


def prepare(sock: socket.socket, stall: float) -> None:
    """Disable Nagle's delay, and enable keepalives for silent peers (`ProxyTimeouts.stall`).
    `watch_peer` handles peers that owe an answer.

    Connections inherit this from a listening socket, so clients cost no calls for it.
    """
    tcp, (seconds, interval) = socket.IPPROTO_TCP, _keepalive(stall)
    sock.setblocking(False)
    sock.setsockopt(tcp, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(tcp, socket.TCP_KEEPIDLE, seconds)
    sock.setsockopt(tcp, socket.TCP_KEEPINTVL, interval)
    sock.setsockopt(tcp, socket.TCP_KEEPCNT, 4)


@lru_cache(16)
def _keepalive(stall: float) -> tuple[int, int]:
    """After how many seconds of silence the first one is sent, and in which interval others."""
    seconds = max(1, round(stall))
    return seconds, max(1, seconds // 4)


PROXY_EVENTS_AT_ONCE: Final = 64
"""Sockets of sessions that are served before timers and other tasks may run: some milliseconds."""


class Poller:
    """Calls back when sockets are ready, as an event loop does.

    uvloop makes sixteen system calls to begin and end watching two sockets, which is much for a
    connection that only opens and closes. So the loop watches one epoll instance, and that watches
    all sockets of the worker. The kernel forgets a socket when it is closed.
    """

    latest: ClassVar[Poller | None] = None
    """The one of the running loop: a worker has one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        Poller.latest = self
        self.loop = loop
        self._epoll = select.epoll()
        self._readers: dict[int, Callable[[], None]] = {}
        self._writers: dict[int, Callable[[], None]] = {}
        self._closed: set[int] = set()
        """Sockets that were closed while the current events are handled."""
        loop.add_reader(self._epoll.fileno(), self._handle_events)

    def add_reader(self, fd: int, callback: Callable[[], None]) -> None:
        """Call `callback` whenever there is something to read, instead of a former one."""
        if fd not in self._readers:
            if fd in self._writers:
                self._epoll.modify(fd, _IN | _OUT)
            else:
                self._epoll.register(fd, _IN)
        self._readers[fd] = callback

    def add_writer(self, fd: int, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the socket accepts bytes, instead of a former one."""
        if fd not in self._writers:
            if fd in self._readers:
                self._epoll.modify(fd, select.EPOLLIN | select.EPOLLOUT)
            else:
                self._epoll.register(fd, select.EPOLLOUT)
        self._writers[fd] = callback

    def remove_reader(self, fd: int) -> None:
        if self._readers.pop(fd, None) is not None:
            self._watch_less(fd, select.EPOLLOUT if fd in self._writers else 0)

    def remove_writer(self, fd: int) -> None:
        if self._writers.pop(fd, None) is not None:
            self._watch_less(fd, select.EPOLLIN if fd in self._readers else 0)

    def _watch_less(self, fd: int, events: int) -> None:
        if events:
            self._epoll.modify(fd, events)
        else:  # the kernel would still report the end of the connection, again and again
            self._epoll.unregister(fd)

    def forget(self, fd: int) -> None:
        """The socket is about to be closed."""
        self._readers.pop(fd, None)
        self._writers.pop(fd, None)
        self._closed.add(fd)

    def _handle_events(self) -> None:
        closed, readers, writers = self._closed, self._readers, self._writers
        closed.clear()
        for fd, events in self._epoll.poll(0, PROXY_EVENTS_AT_ONCE):
            if closed and fd in closed:  # another socket may have the number by now
                continue
            try:
                if events != _OUT and (reader := readers.get(fd)):
                    reader()
                if events != _IN and (writer := writers.get(fd)):
                    writer()
            except Exception as error:  # noqa: BLE001  (a bug ends no other session)
                what = {"message": "a session's callback failed", "exception": error}
                self.loop.call_exception_handler(what)


PROXY_KEPT: Final = 64 * MIB
"""Unsent bytes of all sessions of a worker, above which each session may hold only
`PROXY_SMALL_BUFFER`."""


class Endpoint:
    """A connection. Callbacks come from the event loop, never from within a call of a method."""

    __slots__ = (
        "_loop",
        "_on_drained",
        "_on_readable",
        "_paused",
        "_poller",
        "_unsent",
        "_writing",
        "closed",
        "error",
        "fd",
        "fragmenter",
        "local_address",
        "peer_address",
        "sock",
        "tls",
    )

    def __init__(self, sock: socket.socket, loop: asyncio.AbstractEventLoop) -> None:
        """`sock` does not block. Reading begins with `on_readable`."""
        self.sock = sock
        self.fd = sock.fileno()
        self.tls = False
        self.closed = False
        self.fragmenter: Fragmenter | None = None
        """Splits written frames to the size that the peer accepts, if that is needed."""
        self.local_address = self.peer_address = NOWHERE
        """Both ends of a connection that `connect` has opened."""
        self.error: OSError | None = None
        """The error that ended the connection, if any."""
        self._loop = loop
        poller = Poller.latest
        self._poller = poller if poller and poller.loop is loop else Poller(loop)
        self._on_readable: Callable[[], None] = _nothing
        self._on_drained: Callable[[], None] = _nothing
        self._unsent = _NOTHING
        self._paused = WAITING
        self._writing = False

    def is_plain(self) -> bool:
        """Whether its bytes are on the socket as they were written."""
        return not self.tls and self.fragmenter is None

    # --- reading ------------------------------------------------------------------------------

    def on_readable(self, callback: Callable[[], None]) -> None:
        """Call `callback` when there is something to `receive`, instead of the former callback."""
        self._on_readable = callback
        self._paused &= ~WAITING
        self._add_reader()

    def pause_reading(self, reason: int) -> None:
        """Stop reading until every reason was given to `resume_reading`."""
        if not self._paused and not self.closed:
            self._poller.remove_reader(self.fd)
        self._paused |= reason

    def resume_reading(self, reason: int) -> None:
        """Remove this reason; read again if none is left."""
        if self._paused & reason:
            self._paused &= ~reason
            self._add_reader()

    def _add_reader(self) -> None:
        if not self._paused and not self.closed:
            self._poller.add_reader(self.fd, self._on_readable)
            if self.tls:
                self._read_pending_tls()

    def _read_pending_tls(self) -> None:
        """Schedule a read of bytes that OpenSSL holds, since they don't make the socket
        readable."""
        if self.sock.pending():  # type: ignore[attr-defined]
            self._loop.call_soon(self._on_ready)

    def _on_ready(self) -> None:
        """There is something to `receive`, though the socket itself may not be readable."""
        if not self._paused and not self.closed:
            self._on_readable()

    def receive(self, most: int = _WHOLE) -> int | None:
        """Read into `BUFFER`. Return the number of bytes, 0 at the end, None if nothing is
        there."""
        try:
            if most == _WHOLE and UnsentBytes.total < PROXY_KEPT and not self.tls:
                return self.sock.recv_into(BUFFER)
            view = VIEW if UnsentBytes.total < PROXY_KEPT else _SMALL
            if most < len(view):
                view = VIEW[:most]
            if self.tls:
                return self._receive_records(view)
            return self.sock.recv_into(view)
        except _WOULD_BLOCK:
            return None
        except OSError as error:
            self.error = self.error or error
            return 0

    def _receive_records(self, view: memoryview) -> int:
        """Read several TLS records, since one read returns only one, of 16 KiB at most."""
        at, size = self.sock.recv_into(view), len(view)
        if not at:
            return 0
        with contextlib.suppress(OSError):  # the next call raises it again
            while at < size and (got := self.sock.recv_into(view[at:])):
                at += got
        if at == size or self.sock.pending():  # type: ignore[attr-defined]
            self._loop.call_soon(self._on_ready)
        return at

    # --- writing ------------------------------------------------------------------------------

    @property
    def unsent(self) -> int:
        """Written bytes that the peer has not accepted yet."""
        return len(self._unsent)

    def write(self, data: bytes | bytearray | memoryview) -> bool:
        """Send `data`; return whether all was sent. Keep the rest and send it as soon as possible.

        If the peer is gone, return False while nothing reads this connection (its virtual host is
        paused, for example), so that the caller stops sending. Otherwise the reader sees the end.
        """
        if self.closed:
            return True
        if self.fragmenter is not None:
            data = self.fragmenter.feed(data)
        if self._unsent:
            self._buffer(data)
            return False
        try:
            sent = self.sock.send(data)
        except _WOULD_BLOCK:
            sent = 0
        except OSError as error:
            self.error = error
            return not self._paused
        if sent == len(data):
            return True
        self._buffer(memoryview(data)[sent:])
        return False

    def on_drained(self, callback: Callable[[], None]) -> None:
        """Call `callback` once nothing is unsent: soon, if that is so and the peer isn't gone."""
        self._on_drained = callback
        if not self._unsent and not (self.error and self._paused):
            self._loop.call_soon(self._drained)

    def _drained(self) -> None:
        callback, self._on_drained = self._on_drained, _nothing
        callback()

    def _buffer(self, data: bytes | bytearray | memoryview) -> None:
        UnsentBytes.total += len(data)
        if self._writing:
            self._unsent += data
        else:
            self._unsent = bytearray(data)  # clear() would keep the memory of the former one
            self._writing = True
            self._poller.add_writer(self.fd, self._flush)

    def _flush(self) -> None:
        try:
            sent = self.sock.send(self._unsent)
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self.error = error
            sent = len(self._unsent)
        UnsentBytes.total -= sent
        if sent < len(self._unsent):
            del self._unsent[:sent]
            return
        self._unsent = _NOTHING
        self._writing = False
        self._poller.remove_writer(self.fd)
        self._drained()

    # --- TLS ----------------------------------------------------------------------------------

    async def start_tls(self, context: ssl.SSLContext, *, server_name: str | None = None) -> None:
        """Start TLS, as a client if there is a `server_name`. Raises `TlsFailed`.

        An IP address as a name is not sent (RFC 6066 section 3), but it is checked.
        """
        try:
            self.sock = sock = context.wrap_socket(
                self.sock,
                server_side=server_name is None,
                server_hostname=server_name,
                do_handshake_on_connect=False,
            )
            self.tls = True
            while True:
                try:
                    sock.do_handshake()
                    return
                except ssl.SSLWantReadError:
                    await self._ready(self._poller.add_reader, self._poller.remove_reader)
                except ssl.SSLWantWriteError:
                    await self._ready(self._poller.add_writer, self._poller.remove_writer)
        except ssl.SSLError as error:
            if self.sock.fileno() < 0:  # it was reset before, and Python has closed it
                raise ConnectionLost("the connection ended before its TLS handshake") from error
            raise TlsFailed(f"TLS failed: {error.reason or error}") from error
        except (OSError, ValueError) as error:
            raise TlsFailed(f"the connection ended within the TLS handshake: {error}") from error

    async def connected(self, late: float) -> None:
        """Wait for a connection that is being opened. Raises `OSError`, and `WaitTimeout` when the
        loop's time is `late`."""
        await self._ready(self._poller.add_writer, self._poller.remove_writer, late)
        if error := self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(error, os.strerror(error))

    async def _ready(
        self,
        add: Callable[[int, Callable[[], None]], None],
        remove: Callable[[int], object],
        late: float | None = None,
    ) -> None:
        ready: asyncio.Future[bool] = self._loop.create_future()

        def finish(in_time: bool = True) -> None:
            if not ready.done():
                ready.set_result(in_time)

        add(self.fd, finish)
        timer = self._loop.call_at(late, finish, False) if late is not None else None
        try:
            if not await ready:
                raise WaitTimeout("the other side did not answer in time")
        finally:
            if timer is not None:
                timer.cancel()
            if not self.closed:  # else another connection may have the number by now
                remove(self.fd)

    async def readable(self) -> None:
        await self._ready(self._poller.add_reader, self._poller.remove_reader)

    # --- closing ------------------------------------------------------------------------------

    def send_eof(self) -> None:
        """Shut down our direction: the peer can still read what was written, and close its own."""
        with contextlib.suppress(OSError, ValueError):
            if self.tls:
                self.sock.unwrap()  # type: ignore[attr-defined]
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)

    def abort(self, error: OSError) -> None:
        """End the connection since the peer is gone; its reader sees the end of the stream."""
        self.error = error
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def close(self, *, at_once: bool = False) -> None:
        """Close the connection. `at_once`: reset it, and send nothing more."""
        if self.closed:
            return
        self.closed = True
        if self._unsent:
            UnsentBytes.total -= len(self._unsent)
            self._unsent = _NOTHING
        self._poller.forget(self.fd)
        self._on_readable = self._on_drained = _nothing
        if at_once or self.tls:
            with contextlib.suppress(OSError, ValueError):
                if at_once:
                    self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NOW)
                else:
                    self.sock.unwrap()  # type: ignore[attr-defined]
        self.sock.close()


# --- connecting to a backend ----------------------------------------------------------------------


class BrokerAddress(NamedTuple):
    """One address to try."""

    family: int
    sockaddr: tuple[Any, ...]


async def connect(
    backend: Backend,
    source: Callable[[], ClientAddress] | None,
    contexts: TlsContexts,
    timeouts: ProxyTimeouts,
) -> Endpoint:
    """A connection to `backend` that is ready for AMQP.

    `source` gives the client's address, for a backend that expects a PROXY header; None stands for
    the proxy itself.
    Raises `TransportError`, `ConfigError` or `OSError`: all count as failures of the backend.
    """
    end = await _open_tcp(backend, timeouts)
    try:
        if backend.proxy_protocol:
            # RabbitMQ ends a connection whose header is UNKNOWN or LOCAL.
            own = ClientAddress(*end.local_address, *end.peer_address)
            end.write(proxy_header.write(backend.proxy_protocol, source() if source else own))
        if backend.tls:
            await _start_tls(end, backend, contexts, timeouts)
    except BaseException:
        end.close(at_once=True)
        raise
    return end


async def _open_tcp(backend: Backend, timeouts: ProxyTimeouts) -> Endpoint:
    """Connect by TCP to the backend's first address that answers."""
    late = asyncio.get_running_loop().time() + timeouts.connect
    last: CipherMQError | None = None
    try:
        host = backend.host if backend.dns else backend.address or backend.host
        for address in _parse(host, backend.port) or await _look_up(host, backend, late):
            try:
                return await _connect_to(address, timeouts.stall, late)
            except OSError as error:
                if error.errno in OUT_OF_RESOURCES:  # other addresses would fail, too
                    raise
                host, port = address.sockaddr[:2]
                last = ConnectFailed(
                    f"backend {backend.name} at {host}:{port} can't be reached: "
                    f"{error.strerror or error}"
                )
    except WaitTimeout as error:
        raise WaitTimeout(
            f"backend {backend.name} at {backend.host}:{backend.port} did not answer within "
            f"{timeouts.connect:g} s"
        ) from error
    raise last or HostUnknown(f"no address is known for {backend.host!r}")


@lru_cache(1024)
def _parse(host: str, port: int) -> Sequence[BrokerAddress]:
    """The only address, if `host` is no name."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        return ()
    return (BrokerAddress(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port)),)


async def _look_up(host: str, backend: Backend, late: float) -> Sequence[BrokerAddress]:
    try:
        async with asyncio.timeout_at(late):
            found = await asyncio.get_running_loop().getaddrinfo(
                host, backend.port, type=socket.SOCK_STREAM
            )
    except TimeoutError as error:
        raise WaitTimeout(f"the name {host!r} was not found in time") from error
    except (OSError, UnicodeError) as error:
        raise HostUnknown(
            f"no address is known for {host!r} of backend {backend.name}: {error}"
        ) from error
    return [BrokerAddress(family, address) for family, _, _, _, address in found]


async def _connect_to(address: BrokerAddress, stall: float, late: float) -> Endpoint:
    # `socket.socket` is written in Python around this type, and only adds to the time of each call.
    sock: socket.socket = socket.SocketType(  # type: ignore[assignment]
        address.family, socket.SOCK_STREAM
    )
    end = Endpoint(sock, asyncio.get_running_loop())
    try:
        prepare(sock, stall)
        code = sock.connect_ex(address.sockaddr)
        if code == errno.EINPROGRESS:
            try:
                sock.getpeername()  # on the same machine it is connected already
            except OSError:
                await end.connected(late)
        elif code:
            raise OSError(code, os.strerror(code))
        end.local_address, end.peer_address = sock.getsockname()[:2], address.sockaddr[:2]
    except BaseException:
        # Close without a reset: the other side may have accepted it, and would log an error.
        end.close()
        raise
    return end


async def _start_tls(
    end: Endpoint, backend: Backend, contexts: TlsContexts, timeouts: ProxyTimeouts
) -> None:
    where = f"backend {backend.name} at {backend.host}:{backend.port}"
    try:
        async with asyncio.timeout(timeouts.egress_tls):
            await end.start_tls(contexts.for_brokers, server_name=backend.host)
    except TimeoutError as error:
        raise WaitTimeout(
            f"{where} did not finish its TLS handshake within {timeouts.egress_tls:g} s"
        ) from error
    except TlsFailed as error:
        raise TlsFailed(f"{where}: {error}") from error


# --- closing and time-outs ------------------------------------------------------------------------


def discard(end: Endpoint, on_done: Callable[[], None]) -> None:
    """Read and drop what `end` still sends; call `on_done` at its CloseOk or the end of its stream.

    The CloseOk is searched for in the bytes, since the stream may not be at a frame's boundary.
    """
    tail = b""

    def readable() -> None:
        nonlocal tail
        size = end.receive()
        if size is None:
            return
        tail += VIEW[:size]
        if not size or CLOSE_OK in tail:
            end.pause_reading(WAITING)
            on_done()
        tail = tail[-len(CLOSE_OK) :]

    end.resume_reading(STALLED | PACED)  # data is dropped, so neither reason holds any more
    end.on_readable(readable)


def _nothing() -> None:
    pass


def _ignore(_: object) -> None:
    pass


_TICK: Final = 1.0
_NEVER: Final = math.inf


class Timer:
    """Fires for all time-outs of the running loop: at the next one, but at least each second.

    Timers of the event loop are expensive, and a session has many phases within milliseconds. Most
    sessions are open or closed when this one fires.
    """

    latest: ClassVar[Timer | None] = None
    """The one of the running loop: a worker has one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        Timer.latest = self
        self.loop = loop
        self.waiting: set[Deadline] = set()
        """Those that may have a time."""
        self.fires = _NEVER
        self._handle: asyncio.TimerHandle | None = None

    def fire_by(self, at: float) -> None:
        """Fire at this time or before."""
        if self._handle is not None:
            self._handle.cancel()
        self.fires = min(at, self.loop.time() + _TICK)
        self._handle = self.loop.call_at(self.fires, self._fire)

    def _fire(self) -> None:
        self._handle, self.fires = None, _NEVER
        now = self.loop.time()
        for deadline in list(self.waiting):
            if deadline.at <= now:
                try:
                    deadline.expire()
                except Exception as error:  # noqa: BLE001  (a bug ends no other session)
                    what = {"message": "a session's time-out failed", "exception": error}
                    self.loop.call_exception_handler(what)
            elif deadline.at == _NEVER:
                self.waiting.discard(deadline)
        if self.waiting:
            self.fire_by(min(deadline.at for deadline in self.waiting))


class Deadline:
    """A session's time-out. Each phase sets its own."""

    __slots__ = ("_now", "_on_late", "_session_late", "_timer", "_waiting", "_what", "at")

    def __init__(self, loop: asyncio.AbstractEventLoop, on_late: Callable[[str], None]) -> None:
        """`on_late` gets the name of the phase that took too long."""
        timer = Timer.latest
        self._timer = timer if timer and timer.loop is loop else Timer(loop)
        self._waiting = self._timer.waiting
        self._now = loop.time
        self._session_late = on_late
        self._on_late: Callable[[str], None] | None = None
        self.at = _NEVER
        self._what = ""

    def set(self, seconds: float, what: str, on_late: Callable[[str], None] | None = None) -> None:
        """Allow this many seconds for `what`, instead of what was set before. `on_late` is for this
        phase only."""
        self._what = what
        self._on_late = on_late
        self.at = at = self._now() + seconds
        self._waiting.add(self)
        if at < self._timer.fires:
            self._timer.fire_by(at)

    def set_at(self, at: float, what: str, on_late: Callable[[str], None] | None = None) -> None:
        """The same, until a time of the loop's clock."""
        self._what = what
        self._on_late = on_late
        self.at = at
        self._waiting.add(self)
        if at < self._timer.fires:
            self._timer.fire_by(at)

    def clear(self) -> None:
        """Allow any time until `set`."""
        self.at, self._on_late = _NEVER, None

    def close(self) -> None:
        """End for good."""
        self.at, self._on_late, self._session_late = _NEVER, None, _ignore
        self._waiting.discard(self)

    def expire(self) -> None:
        """Tell that the phase took too long."""
        self.at = _NEVER
        (self._on_late or self._session_late)(self._what)


# Tells peers whose machine is gone from peers that are only slow to accept data.
#
# A broker that is out of memory may read nothing from publishers for hours, while its clients wait.
# TCP_USER_TIMEOUT would end their connections: the kernel counts a closed window as lack of
# progress, even if the other machine answers each probe. So this module reads the kernel's
# TCP_INFO: a machine is gone when it has not answered retransmitted data, a probe or a keepalive
# for as long as `ProxyTimeouts.stall` allows.


_SIZE: Final = 60
_RETRANSMITS, _PROBES = 2, 3
"""Offsets in struct tcp_info (linux/tcp.h): retransmissions until data is acknowledged, and probes
and keepalives until any segment arrives."""
_LAST_SENT, _LAST_HEARD = slice(44, 48), slice(56, 60)
"""Offsets of the milliseconds since data was last sent, and since the last acknowledgement."""
_AT_ONCE: Final = 256
"""Connections to check before other tasks may run: about a millisecond."""


def owes(sock: socket.socket) -> bool:
    """Whether the other machine has not answered the last segment that needs an answer."""
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SIZE)
    if info[_PROBES] > 1:  # Linux answers only two a second, and one may get lost
        return True
    # A machine with a full buffer acknowledges data that it drops, and the data is sent again.
    sent, heard = (int.from_bytes(info[at], sys.byteorder) for at in (_LAST_SENT, _LAST_HEARD))
    return bool(info[_RETRANSMITS]) and heard > sent


class PeerWatch:
    """Remembers since when each connection's peer has owed an answer."""

    def __init__(self) -> None:
        self._owing: dict[Endpoint, float] = {}

    def gone(self, end: Endpoint, owing: bool, now: float, stall: float) -> bool:
        """Whether the peer has owed an answer in every check for `stall` seconds."""
        if not owing:
            self._owing.pop(end, None)
            return False
        return now - self._owing.setdefault(end, now) >= stall

    def forget(self, kept: Iterable[Endpoint]) -> None:
        """Forget all connections except these."""
        there = set(kept)
        self._owing = {end: since for end, since in self._owing.items() if end in there}


async def watch_peer(ends: Callable[[], list[Endpoint]], stall: Callable[[], float]) -> None:
    """Check the connections that `ends` returns again and again; abort those whose peer is gone."""
    loop, seen = asyncio.get_running_loop(), PeerWatch()
    while True:
        await asyncio.sleep(stall() / 4)
        there = ends()
        seen.forget(there)
        for number, end in enumerate(there, 1):
            if not end.closed and seen.gone(end, owes(end.sock), loop.time(), stall()):
                end.abort(OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT)))
            if not number % _AT_ONCE:
                await asyncio.sleep(0)
