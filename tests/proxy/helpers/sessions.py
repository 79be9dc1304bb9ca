"""Proxy sessions in the test's own loop, and scripted peers for both of their sides.

::

    async with Rig() as rig:                      # a listener, whose sessions go to `rig.backends`
        broker = await rig.broker()               # a scripted broker: the test reads what it gets
        client = await rig.client()               # a scripted client, connected to the listener
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Self

from ciphermq.errors import CipherMQError
from ciphermq.proxy.admission.requests import Admission, ConnectionRequest
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.frames import Frame, FrameReader
from ciphermq.proxy.model import Backend, Configuration, Listener, ProxyTimeouts, TlsSettings
from ciphermq.proxy.session.endpoint import prepare
from ciphermq.proxy.session.greeting import Greeting
from ciphermq.proxy.session.session import ProxySession, SessionContext
from ciphermq.proxy.session.tls import TlsContexts
from ciphermq.proxy.stats.counts import Ending
from support.waiting import TIMEOUT


class Peer:
    """One end of a connection, driven by hand."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._frames = FrameReader(1 << 30)

    def send(self, *parts: bytes) -> None:
        """Write without waiting."""
        self.writer.write(b"".join(parts))

    async def exactly(self, size: int) -> bytes:
        """Read exactly this many bytes."""
        async with asyncio.timeout(TIMEOUT):
            return await self.reader.readexactly(size)

    async def frame(self) -> Frame:
        """Return the next frame that is not a heartbeat."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                while (frame := self._frames.next()) is None:
                    data = await self.reader.read(65_536)
                    assert data, "the connection ended instead of another frame"
                    self._frames.feed(data)
                if frame.type != 8:
                    return frame

    async def method(self, number: int) -> Frame:
        """Return the next frame, which must be this method of the class connection."""
        frame = await self.frame()
        assert frame.method == (10, number), frame
        return frame

    async def end(self) -> bytes:
        """Read until the stream ends, cleanly or not, and return the bytes."""
        async with asyncio.timeout(TIMEOUT):
            got = self._frames.rest()
            try:
                while data := await self.reader.read(65_536):
                    got += data
            except OSError:
                pass
            return got

    async def settle(self) -> None:
        """Wait until everything that was sent has gone to the kernel."""
        async with asyncio.timeout(TIMEOUT):
            await self.writer.drain()

    def close(self) -> None:
        """Close the TCP connection cleanly."""
        if not self.writer.is_closing():  # after a second `close`, TLS ignores an `abort`
            self.writer.close()

    def reset(self) -> None:
        """End with a reset."""
        sock = self.writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        self.writer.transport.abort()


class FixedAdmission:
    """Admits every client, and offers all backends in order. A test may change any of this.

    It replaces the worker's `AdmissionController` and its `Router`.
    """

    def __init__(self) -> None:
        self.backends: Sequence[Backend] = ()
        self.granted = Admission()
        self.requests: list[ConnectionRequest] = []
        self.alive: list[str] = []
        self.failures: list[tuple[str, Exception]] = []
        self.refusal: CipherMQError | None = None
        self.sealing = None
        self.released = asyncio.Event()
        """While this is clear, clients are held as if their vhost were paused."""
        self.released.set()

    async def admit(
        self,
        request: ConnectionRequest,
        number: int,
        held: Callable[[], AbstractContextManager[None]],
    ) -> Admission:
        self.requests.append(request)
        if not self.released.is_set():
            with held():
                await self.released.wait()
        if self.refusal is not None:
            raise self.refusal
        return self.granted

    def choose(self, vhost: str, client: str, now: float) -> Sequence[Backend]:
        return self.backends

    def connected(self, backend: Backend) -> None:
        self.alive.append(backend.name)

    def reached_elsewhere(self, backend: Backend, address: str) -> None:
        pass

    def opened(self, name: str) -> None:
        pass

    def failed(self, backend: Backend, error: Exception, now: float) -> None:
        self.failures.append((backend.name, error))


class Rig:
    """A listener with sessions, and peers, all closed at the end."""

    def __init__(
        self,
        *,
        timeouts: ProxyTimeouts | None = None,
        host: str = "127.0.0.1",
        proxy_header: bool = False,
        ingress: TlsSettings | None = None,
        egress: TlsSettings | None = None,
    ) -> None:
        self.admission = FixedAdmission()
        self.endings: list[Ending] = []
        self.on_end: list[Callable[[ProxySession, Ending], None]] = []
        """Called for each session that has ended."""
        self.sessions: dict[int, ProxySession] = {}
        self.context = SessionContext(
            admission=self.admission,  # type: ignore[arg-type]
            router=self.admission,  # type: ignore[arg-type]
            greeting=Greeting(Configuration()),
            tls=TlsContexts(
                Configuration(ingress=ingress or TlsSettings(), egress=egress or TlsSettings())
            ),
            timeouts=timeouts or ProxyTimeouts(),
            on_open=None,
            on_end=self._ended,
        )
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, 0), family=family, backlog=1024)
        prepare(self._socket, self.context.timeouts.stall)
        self.host, self.port = self._socket.getsockname()[:2]
        self._listener = Listener(
            port=self.port, secure=ingress is not None, proxy_header=proxy_header
        )
        self._number = 0
        self._peers: list[Peer] = []
        self._servers: list[asyncio.Server] = []

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket.fileno(), self._accept)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
        for session in list(self.sessions.values()):
            session.force_disconnect()
        for peer in self._peers:
            peer.writer.transport.abort()
        for server in self._servers:
            server.close()
            await server.wait_closed()

    def _accept(self) -> None:
        try:
            sock, address = self._socket.accept()
        except BlockingIOError:
            return
        sock.setblocking(False)
        self._number += 1
        session = ProxySession(sock, address[:2], self._listener, self.context, self._number)
        self.sessions[self._number] = session
        session.start()

    def _ended(self, session: ProxySession, how: Ending) -> None:
        self.endings.append(how)
        for callback in self.on_end:
            callback(session, how)
        self.sessions.pop(session.id, None)

    # --- peers --------------------------------------------------------------------------------

    async def client(self, context: ssl.SSLContext | None = None) -> Peer:
        """A scripted client, connected."""
        reader, writer = await asyncio.open_connection(
            self.host, self.port, ssl=context, server_hostname="localhost" if context else None
        )
        peer = Peer(reader, writer)
        self._peers.append(peer)
        return peer

    async def broker(
        self,
        *,
        name: str = "scripted",
        context: ssl.SSLContext | None = None,
        proxy_protocol: int = 0,
        host: str = "127.0.0.1",
    ) -> Broker:
        """A scripted broker, which becomes the last of the backends."""
        broker = Broker()

        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            peer = Peer(reader, writer)
            self._peers.append(peer)
            broker.connections.put_nowait(peer)

        server = await asyncio.start_server(connected, host, 0, ssl=context)
        self._servers.append(server)
        broker.port = server.sockets[0].getsockname()[1]
        self.add(
            Backend(
                name=name,
                datacenter="",
                host="localhost" if context else host,
                port=broker.port,
                proxy_protocol=proxy_protocol,  # type: ignore[arg-type]
                tls=context is not None,
            )
        )
        return broker

    def add(self, backend: Backend) -> None:
        """One more backend, the last to be tried."""
        self.admission.backends = [*self.admission.backends, backend]

    async def opened(self) -> tuple[Peer, Peer]:
        """Open a session, and return its client and its broker."""
        broker = await self.broker()
        client = await self.client()
        client.send(HEADER, START_OK, TUNE_OK, OPEN)
        peer = await broker.accept()
        await peer.open()
        for number in (10, 30, 41):
            await client.method(number)
        return client, peer

    async def until(self, holds: Callable[[], bool]) -> None:
        """Wait for something that the loop does."""
        async with asyncio.timeout(TIMEOUT):
            while not holds():
                await asyncio.sleep(0.005)

    async def over(self) -> None:
        """Wait until no session is left."""
        await self.until(lambda: not self.sessions)


class Broker:
    """A scripted broker's connections, in the order in which they came."""

    def __init__(self) -> None:
        self.port = 0
        self.connections: asyncio.Queue[BrokerPeer] = asyncio.Queue()

    async def accept(self) -> BrokerPeer:
        """The next connection."""
        async with asyncio.timeout(TIMEOUT):
            peer = await self.connections.get()
        peer.__class__ = BrokerPeer
        return peer


class BrokerPeer(Peer):
    """A connection from the proxy."""

    async def open(self) -> Frame:
        """Play the whole handshake, and return the StartOk that was received."""
        assert await self.exactly(8) == HEADER
        self.send(methods.start("PLAIN"))
        start_ok = await self.method(11)
        self.send(methods.TUNE)
        await self.method(31)
        await self.method(40)
        self.send(OPEN_OK)
        return start_ok


# --- what clients and brokers say -----------------------------------------------------------------


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    """A frame."""
    return (
        bytes([kind])
        + channel.to_bytes(2, "big")
        + len(payload).to_bytes(4, "big")
        + payload
        + b"\xce"
    )


def method(number: int, arguments: bytes = b"", *, channel: int = 0, of: int = 10) -> bytes:
    """A method frame."""
    return frame(1, channel, of.to_bytes(2, "big") + number.to_bytes(2, "big") + arguments)


def long(data: bytes) -> bytes:
    """A long string."""
    return len(data).to_bytes(4, "big") + data


def short(data: bytes) -> bytes:
    """A short string."""
    return bytes([len(data)]) + data


def start_ok(
    properties: bytes = b"",
    *,
    mechanism: bytes = b"PLAIN",
    response: bytes = b"\0user\0a very secret password",
) -> bytes:
    """A client's StartOk; `properties` is the table without its length."""
    return method(11, long(properties) + short(mechanism) + long(response) + short(b"en_US"))


def text(name: bytes, value: bytes) -> bytes:
    """A string field of a table."""
    return short(name) + b"S" + long(value)


def tune_ok(heartbeat: int = 60) -> bytes:
    """A client's TuneOk."""
    return method(31, b"\x07\xff\x00\x02\x00\x00" + heartbeat.to_bytes(2, "big"))


def open_(vhost: bytes = b"/") -> bytes:
    """A client's Open."""
    return method(40, short(vhost) + b"\0\0")


HEADER = methods.PROTOCOL_HEADER
CAPABLE = short(b"capabilities") + b"F" + long(short(b"authentication_failure_close") + b"t\1")
START_OK = start_ok(text(b"product", b"test") + CAPABLE)
TUNE_OK = tune_ok()
OPEN = open_()
OPEN_OK = method(41, b"\0")
