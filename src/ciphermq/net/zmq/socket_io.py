"""Joins ZeroMQ sockets to the TLS state machines. Nothing here blocks.

The sockets for event loops (`aio`) and for threads (`blocking`) share this: `DealerIO` for a
client, `RouterIO` for a server, and the properties of their sessions.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import secrets
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import zmq

from ciphermq import limits
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.net.malloc import keep_freed_memory
from ciphermq.net.tls import check_issuer
from ciphermq.pki.names import client_id_of
from ciphermq.telemetry.logger import get_logger
from ciphermq.wire.tlszmq import limits as zmq_limits
from ciphermq.wire.tlszmq.dealer import DealerMachine, Timeouts
from ciphermq.wire.tlszmq.packet import TOKEN_SIZE, Buffer, PacketKind
from ciphermq.wire.tlszmq.router import OnEnd, Peer, RouterMachine, SessionLimits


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
        """The number of servers; 1 also for a socket that was bound."""
        return max(1, len(self._addresses))

    def add(self, address: str) -> None:
        """Connect to the first address; keep others in reserve. Raises `zmq.ZMQError` for an
        invalid address."""
        if address in self._addresses:
            return
        self._connect(address)
        if self._addresses:
            self._sock.disconnect(address)
        self._addresses.append(address)

    def turn(self, *, afresh: bool) -> bool:
        """Connect to the next address instead; returns whether the connection has changed. If there
        is only one address, `afresh` makes a new connection to it, so that no old message can
        arrive."""
        addresses = self._addresses
        if not addresses or not (afresh or len(addresses) > 1):
            return False
        try:
            self._sock.disconnect(addresses[0])
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:
                raise
            return False  # the application has disconnected it, and manages the connection itself
        addresses.rotate(-1)
        self._connect(addresses[0])
        return True


_log = get_logger("net.zmq")

_COPIED: Final = 256
"""Shorter frames are envelopes and headers: copying them costs less than keeping them."""

# Plain numbers: combining two of pyzmq's flags costs as much as sending a frame.
NOBLOCK: Final = int(zmq.NOBLOCK)
_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_INPUT: Final = int(zmq.POLLIN)
_EVENTS: Final = int(zmq.EVENTS)

# These bypass pyzmq's Python methods, whose options are not needed here: for a small frame they
# take a fifth of the time.
_send = zmq.backend.Socket.send
_recv = zmq.backend.Socket.recv
_get = zmq.backend.Socket.get

_CATCH_UP: Final = 64
"""Times `ZMQ_TAKE` messages: a limit, so that a flood can't prevent the time checks."""

_REQ_OPTIONS: Final = frozenset({zmq.REQ_RELAXED, zmq.REQ_CORRELATE})


class ReqSocket(zmq.Socket[bytes]):
    """A DEALER in place of a REQ. The state machine does the REQ's turns, because it can tell a
    late answer from the expected one, and ZeroMQ's REQ can't. A REQ's options may be set, without
    effect."""

    def set(self, option: int, optval: int | bytes) -> None:
        if option not in _REQ_OPTIONS:
            super().set(option, optval)

    def setsockopt(self, option: int, optval: int | bytes) -> None:
        self.set(option, optval)


def new_socket(kind: int, context: zmq.Context[Any] | None = None) -> zmq.Socket[bytes]:
    """A plain socket, even if `context` (by default the process's own) makes others."""
    made: zmq.Socket[bytes] = (context or zmq.Context.instance()).socket(
        zmq.DEALER if kind == zmq.REQ else kind,
        socket_class=ReqSocket if kind == zmq.REQ else zmq.Socket,
    )
    return made


def new_token() -> bytes:
    """A random token: an attacker who could guess it could end the session."""
    return secrets.token_bytes(TOKEN_SIZE)


def configure(sock: zmq.Socket[bytes]) -> None:
    """Set the options that all sockets need."""
    keep_freed_memory()
    sock.linger = int(limits.LINGER * 1000)
    # Otherwise a peer could make ZeroMQ allocate any amount of memory by announcing a frame.
    sock.maxmsgsize = zmq_limits.MAX_ZMQ_FRAME
    if sock.type == zmq.ROUTER:
        # Otherwise ZeroMQ silently drops messages to a peer that is gone or slow.
        sock.router_mandatory = True


def guarded(on_end: OnEnd | None) -> OnEnd | None:
    """`on_end` with its exceptions logged. Otherwise they would be raised in an unrelated `recv`,
    or end the background thread."""
    if on_end is None:
        return None

    def tell(peer: Peer | None, error: CipherMQError | None) -> None:
        try:
            on_end(peer, error)
        except Exception:  # noqa: BLE001 - from the application's code
            _log.exception("on_end has raised an exception, which it must not", peer=repr(peer))

    return tell


ZMQ_LOCAL_BUFFER: Final = 512 * limits.KIB
"""The kernel's buffer of a loopback connection. The default grows to megabytes, which don't fit the
processor's caches."""


def size_buffer(sock: zmq.Socket[bytes], address: str) -> None:
    """Set the buffers before a socket binds or connects: small ones on the loopback
    (`ZMQ_LOCAL_BUFFER`), the system's default elsewhere. Keeps the application's own
    setting."""
    if sock.sndbuf in (-1, ZMQ_LOCAL_BUFFER):
        sock.sndbuf = ZMQ_LOCAL_BUFFER if _is_loopback(address) else -1


def connect(sock: zmq.Socket[bytes], address: str) -> None:
    """Connect as in ZeroMQ, with buffers that suit the address."""
    size_buffer(sock, address)
    sock.connect(address)


def _is_loopback(address: str) -> bool:
    if not address.startswith("tcp://"):
        return False
    host = address[len("tcp://") :].rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def read(sock: zmq.Socket[bytes], flags: int) -> list[Buffer]:
    """The next message, without copying its large frames; raises as `zmq.Socket` does."""
    frames: list[Buffer] = []
    while True:
        frame = _recv(sock, flags, False)
        frames.append(frame.bytes if len(frame) < _COPIED else frame.buffer)
        if not frame.more:
            return frames


def write(sock: zmq.Socket[bytes], frames: list[Buffer]) -> None:
    """Send a message, whole or not at all; raises `zmq.Again` when ZeroMQ's queue is full."""
    last = len(frames) - 1
    for at, frame in enumerate(frames):
        flags = NOBLOCK if at == last else _MORE
        # Copy the frame: otherwise pyzmq tracks when ZeroMQ has finished with it, which costs a
        # switch of threads for every frame.
        _send(sock, frame, flags)


def has_input(sock: zmq.Socket[bytes]) -> bool:
    """Whether a message has come."""
    return bool(int(_get(sock, _EVENTS)) & _INPUT)


class _SocketIO:
    """The common part of both sides."""

    sock: zmq.Socket[bytes]
    machine: DealerMachine | RouterMachine

    def connect(self, address: str) -> None:
        connect(self.sock, address)

    def take_in(self) -> int:
        """Read up to `ZMQ_TAKE` messages, but none while too many wait for the application;
        returns how many there were."""
        machine, now = self.machine, time.monotonic()
        for count in range(zmq_limits.ZMQ_TAKE):
            if len(machine.inbox) >= zmq_limits.ZMQ_INBOX:
                return count
            try:
                frames = read(self.sock, NOBLOCK)
            except zmq.Again:
                return count
            machine.receive(frames, now)
        return zmq_limits.ZMQ_TAKE

    def take_one(self) -> bool:
        """Read the next message; returns whether there was one."""
        try:
            frames = read(self.sock, NOBLOCK)
        except zmq.Again:
            return False
        self.machine.receive(frames, time.monotonic())
        return True

    def catch_up(self) -> bool:
        """Read the waiting messages before time limits are checked; returns whether there were
        any."""
        for count in range(_CATCH_UP):
            if (taken := self.take_in()) < zmq_limits.ZMQ_TAKE:
                return bool(count or taken)
        return True


class DealerIO(_SocketIO):
    """A DEALER socket."""

    machine: DealerMachine

    def __init__(self, sock: zmq.Socket[bytes], machine: DealerMachine) -> None:
        self.sock = sock
        self.machine = machine
        self._servers = ServerAddresses(sock, partial(connect, sock))
        self._moves = machine.moves
        self._stuck: deque[list[Buffer]] = deque()
        self._turns = CpuYield()

    def connect(self, address: str) -> None:
        """Connect to a server, or keep it in reserve."""
        self._servers.add(address)
        self.machine.servers = len(self._servers)

    def stuck(self) -> bool:
        """Whether a message did not fit into ZeroMQ's queue."""
        return bool(self._stuck)

    def pending(self) -> bool:
        """Whether messages wait and may be sent: not before the application got the last error."""
        return self.machine.error is None and (bool(self._stuck) or self.machine.pending)

    def push(self) -> None:
        stuck = self._stuck
        if not stuck and self.machine.idle:
            return
        while stuck:
            if not self._sent(stuck[0]):
                return
            stuck.popleft()
        self._push_more()

    def _push_more(self) -> None:
        stuck, machine = self._stuck, self.machine
        for frames in machine.outgoing(time.monotonic()):
            if (
                machine.moves != self._moves
            ):  # a new session, for another server or a new connection
                self._moves = machine.moves
                if self._servers.turn(afresh=machine.bare):
                    stuck.clear()
            if stuck or not self._sent(frames):
                stuck.append(frames)
                if len(stuck) > zmq_limits.ZMQ_TAKE:
                    return

    def tick(self) -> None:
        for frames in self.machine.tick(time.monotonic()):
            if not self._stuck:  # keeps the order; `tick` will repeat these
                self._sent(frames)

    def end_sessions(self) -> None:
        """Send the messages that end the sessions."""
        for frames in self.machine.close():
            self._sent(frames)

    def _sent(self, frames: list[Buffer]) -> bool:
        try:
            write(self.sock, frames)
        except zmq.Again:
            return False
        self._turns.give(frames)
        return True


class RouterIO(_SocketIO):
    """A ROUTER socket."""

    machine: RouterMachine

    def __init__(
        self, sock: zmq.Socket[bytes], machine: RouterMachine, look: Callable[[], None]
    ) -> None:
        """`look` is called at each `tick`."""
        self.sock = sock
        self.machine = machine
        self._look = look
        self._turns = CpuYield()

    def stuck(self) -> bool:
        return self.machine.stuck

    def pending(self) -> bool:
        return self.machine.pending

    def push(self) -> None:
        machine, sock = self.machine, self.sock
        gone: list[Peer | None] = []
        for peer, frames in machine.outgoing():
            try:
                write(sock, frames)
            except zmq.Again:
                machine.put_back(peer, frames)
            except zmq.ZMQError as error:
                if error.errno != zmq.EHOSTUNREACH:
                    raise
                gone.append(peer)
            else:
                self._turns.give(frames)
        if gone:
            self.catch_up()  # their last messages, such as close_notify, may have come
            for peer in gone:
                machine.unreachable(peer)

    def tick(self) -> None:
        self._look()
        self.machine.tick(time.monotonic())

    def end_sessions(self) -> None:
        for frames in self.machine.close():
            try:
                write(self.sock, frames)
            except zmq.ZMQError:  # the peer will notice by itself
                continue


End = DealerIO | RouterIO


# A thread that encrypts a stream of large messages wakes ZeroMQ's thread with each packet, and goes
# on. If all processors are busy, ZeroMQ's thread may not run for milliseconds, until the window is
# full, and meanwhile the receiver has nothing to do. So the sender yields the processor after a
# large packet. If other programs want the processor too, they may keep it for longer: after a yield
# that takes too long, the next ones are skipped.


def _yield_processor() -> None:
    if hasattr(os, "sched_yield"):
        os.sched_yield()


ZMQ_TURN_FROM: Final = 128 * limits.KIB
"""After a frame of this size the sending thread yields the processor to ZeroMQ's thread, which can
then send it while the next one is encrypted."""

ZMQ_TURN: Final = 0.0005
"""A yield that takes longer gave the processor to another program. ZeroMQ needs a third of this for
a megabyte."""

ZMQ_TURNS_LEFT_OUT: Final = 256
"""Frames without a yield after some that took too long, at most. Yields then cost one per cent of
the time."""


class CpuYield:
    """Decides for one socket when to yield the processor."""

    def __init__(
        self,
        step_back: Callable[[], None] = _yield_processor,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`step_back` lets another thread run, if one waits for this processor."""
        self._yield_processor = step_back
        self._clock = clock
        self._leave_out = 0
        self._next_time = 1

    def give(self, frames: Sequence[Buffer]) -> None:
        """Called after `frames` were given to ZeroMQ."""
        if len(frames[-1]) < ZMQ_TURN_FROM:
            return
        if self._leave_out:
            self._leave_out -= 1
            return
        began = self._clock()
        self._yield_processor()
        if self._clock() - began < ZMQ_TURN:
            self._next_time = 1
        else:
            self._leave_out = self._next_time
            self._next_time = min(2 * self._next_time, ZMQ_TURNS_LEFT_OUT)


# ZeroMQ's descriptor for a socket signals only once that something may have changed, so the socket
# must be checked after every send or receive. Each check reads a limited number of messages, and
# schedules another check while there may be more.


class ZmqReader:
    """Reads one socket on the event loop, and owns it. Only the loop's thread may use it."""

    def __init__(
        self,
        sock: zmq.Socket[bytes],
        on_message: Callable[[list[Buffer]], None],
        on_broken: Callable[[zmq.ZMQError], None] | None = None,
    ) -> None:
        """`on_broken` is called once if the socket or its context is closed elsewhere."""
        self.sock = sock
        self._on_message = on_message
        self._on_broken = on_broken
        self._loop = asyncio.get_running_loop()
        self._descriptor = int(sock.fd)
        self._look_due = False
        self._closed = False
        self._loop.add_reader(self._descriptor, self._look)
        self._look_soon()

    def send(self, frames: list[Buffer]) -> None:
        """Send a message, whole or not at all; raises `zmq.ZMQError` as ZeroMQ does."""
        write(self.sock, frames)
        self._look_soon()

    def close(self) -> None:
        """Close the socket; ZeroMQ goes on sending for as long as its LINGER says."""
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._descriptor)
            self.sock.close()

    def _look_soon(self) -> None:
        if not self._look_due and not self._closed:
            self._look_due = True
            self._loop.call_soon(self._look)

    def _look(self) -> None:
        self._look_due = False
        for _ in range(zmq_limits.ZMQ_TAKE):
            if self._closed:
                return
            try:
                frames = read(self.sock, NOBLOCK)
            except zmq.Again:
                return
            except zmq.ZMQError as error:
                self.close()
                if self._on_broken is not None:
                    self._on_broken(error)
                return
            try:
                self._on_message(frames)
            except BaseException:
                self._look_soon()  # the other messages must still be read
                raise
        self._look_soon()


def dealer_machine(
    tls: ssl.SSLContext, kind: PacketKind, server_name: str, *, bare: bool, times: Timeouts | None
) -> DealerMachine:
    """The state machine for a DEALER, or for a REQ if `kind` is REQUEST; only a REQ can be
    `bare`."""
    if bare and kind is not PacketKind.REQUEST:
        raise UsageError("the bare protocol is for TlsReq")
    return DealerMachine(
        tls,
        PacketKind.BARE if bare else kind,
        server_name=server_name,
        new_token=new_token,
        where=server_name,
        times=times,
    )


class ClientNames:
    """The client id in a certificate; raises `CertificateError` for one that is not admitted."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        """`tls`: the server's context; may be replaced."""
        self.tls = tls

    def look(self) -> None:
        """Let a context that watches its revocation lists check them."""
        if (look := getattr(self.tls, "look_if_due", None)) is not None:
            look()

    def __call__(self, certificate: bytes) -> str:
        check_issuer(self.tls, certificate)
        return client_id_of(certificate)


def socket_type(kind: PacketKind) -> int:
    """The ZeroMQ socket type for sessions of this kind."""
    return zmq.REQ if kind is PacketKind.REQUEST else zmq.DEALER


class DealerSessions:
    """Properties of a client's sessions."""

    _machine: DealerMachine

    @property
    def peer_certificate(self) -> bytes:
        """The server's certificate in DER; empty while there is no session."""
        return self._machine.peer_certificate

    @property
    def tls_version(self) -> str:
        """``TLSv1.3`` or ``TLSv1.2``; empty while there is no session."""
        return self._machine.tls_version

    @property
    def sessions(self) -> int:
        """Number of TLS sessions begun so far."""
        return self._machine.sessions


class RouterSessions:
    """A server's sessions."""

    def _set_up(
        self,
        tls: ssl.SSLContext,
        *,
        bare: bool,
        on_end: OnEnd | None,
        times: Timeouts | None,
        bounds: SessionLimits | None,
    ) -> None:
        self._client_names = ClientNames(tls)
        self._machine = RouterMachine(
            tls,
            identify=self._client_names,
            bare=bare,
            on_end=guarded(on_end),
            times=times,
            bounds=bounds,
        )

    def _io(self, sock: zmq.Socket[bytes]) -> RouterIO:
        return RouterIO(sock, self._machine, self._client_names.look)

    @property
    def sessions(self) -> int:
        """Number of current TLS sessions."""
        return self._machine.sessions
