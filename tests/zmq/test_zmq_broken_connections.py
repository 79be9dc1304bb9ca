"""A queue's connection over ZeroMQ that fails reports the right reason, and affects no other."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import zmq
from ciphermq.errors import CipherMQError, ConnectionLost, WaitTimeout
from ciphermq.protocol.cmq2.frames import Hello, Ping
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.dialler import dial
from ciphermq.transport.frame_connection import FrameConnection
from ciphermq.transport.listener import ConnectionAcceptor
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_connection import TlsConnection
from ciphermq.transport.tls_pump import CHUNK, TlsPump
from ciphermq.zmq.protocol.packet import Buffer, PacketHeader, PacketKind, parse
from ciphermq.zmq.protocol.session import ZMQ_WINDOW
from ciphermq.zmq.sockets import connection as zmq_connection
from ciphermq.zmq.sockets import socket_io
from ciphermq.zmq.sockets.connection import ZmqTlsConnection
from ciphermq.zmq.sockets.listener import ZmqListener
from ciphermq.zmq.sockets.reader import ZmqReader
from support.security.certificates import Certificates
from support.waiting import TIMEOUT

BAD_RECORD = b"\x17\x03\x03\x00\x30" + bytes(48)
DAMAGED = "damaged"
TOKEN = b"t" * 16


class Talker:
    """Collects what comes, and may answer it."""

    def __init__(self, channel: TlsConnection, answer: bytes = b"") -> None:
        self.heard = b""
        self.lost_of: asyncio.Future[BaseException | None] = channel._loop.create_future()
        self._channel = channel
        self._answer = answer
        self._room = memoryview(bytearray(70_000))
        channel.attach(self)

    def get_buffer(self) -> memoryview:
        return self._room

    def buffer_updated(self, nbytes: int) -> None:
        self.heard += self._room[:nbytes]

    def received(self) -> None:
        if self.heard and self._answer:
            self._channel.write([self._answer])

    def resume_writing(self) -> None:
        pass

    def lost(self, error: BaseException | None) -> None:
        self.lost_of.set_result(error)

    async def end(self) -> BaseException | None:
        async with asyncio.timeout(TIMEOUT):
            return await self.lost_of


class Pair:
    """A client's channel and a server's, and what is on its way between them."""

    def __init__(
        self, certificates: Certificates, *, answer: bytes = b"", linger: float = TIMEOUT
    ) -> None:
        self.to_server: deque[list[bytes]] = deque()
        self.to_client: deque[list[bytes]] = deque()
        self.talkers: dict[Role, Talker] = {}
        options = LinkOptions(linger=linger)

        def make(role: Role, pump: TlsPump, way: deque[list[bytes]]) -> ZmqTlsConnection:
            def secure(channel: TlsConnection) -> None:
                said = answer if role is Role.SERVER else b""
                self.talkers[role] = Talker(channel, said)

            return ZmqTlsConnection(
                pump,
                TOKEN,
                lambda frames: way.append([bytes(frame) for frame in frames]),
                secure,
                lambda error: pytest.fail(str(error)),
                role=role,
                peer="the other end",
                before=(b"",),
                options=options,
            )

        pump = TlsPump(certificates.client("alice"), server_name="localhost")
        self.client = make(Role.CLIENT, pump, self.to_server)
        self.server = make(Role.SERVER, TlsPump(certificates.server()), self.to_client)
        self.client.begin()
        while len(self.talkers) < 2 or self.to_server or self.to_client:
            self.carry()

    def carry(self) -> None:
        for way, channel in ((self.to_server, self.server), (self.to_client, self.client)):
            if way:
                _, head, body = parse(way.popleft())
                channel.receive(head, body)

    def to_the_server(self, *body: bytes) -> None:
        """As a client that has taken all would send it."""
        session = self.server.session
        self.server.receive(PacketHeader(PacketKind.DATA, TOKEN, session._in, session._out), body)

    async def close(self) -> None:
        for channel in (self.client, self.server):
            channel.abort()
            await channel.wait_closed()


async def test_an_ended_connection_keeps_no_unsent_or_unread_message(
    certificates: Certificates,
) -> None:
    pair = Pair(certificates)
    pair.server.pause_reading()
    pair.client.write([bytes(CHUNK)] * (2 * ZMQ_WINDOW // CHUNK))
    while pair.to_server:
        pair.carry()
    assert pair.client._plain
    assert pair.server._held
    await pair.close()
    assert not pair.client._plain
    assert not pair.server._held


# --- a bad record ---------------------------------------------------------------------------------


async def test_an_answer_behind_a_bad_record_leaves_the_reason_as_it_is(
    certificates: Certificates,
) -> None:
    pair = Pair(certificates, answer=b"an answer")
    pair.client._pump.write(b"good")
    pair.to_the_server(pair.client._pump.outgoing() + BAD_RECORD)
    talker = pair.talkers[Role.SERVER]
    assert DAMAGED in str(await talker.end())
    assert talker.heard == b"good"
    while pair.to_client:
        pair.carry()
    assert "bad_record_mac" in str(await pair.talkers[Role.CLIENT].end())
    await pair.close()


async def test_a_bad_record_that_opens_the_window_ends_its_own_connection_alone(
    certificates: Certificates,
) -> None:
    pair = Pair(certificates)
    pair.server.write([bytes(60_000)] * 300)
    assert not pair.server.session.has_capacity
    pair.to_the_server(BAD_RECORD)  # raises nothing: others share the socket
    pair.server.tick()
    assert DAMAGED in str(await pair.talkers[Role.SERVER].end())
    await pair.close()


# --- timeouts -------------------------------------------------------------------------------------


async def test_a_close_with_unread_data_times_out(certificates: Certificates) -> None:
    pair = Pair(certificates, linger=0.1)
    pair.server.write([bytes(60_000)] * 300)
    pair.server.close()
    error = await pair.talkers[Role.SERVER].end()
    assert isinstance(error, WaitTimeout)
    assert "0.1 s" in str(error)
    await pair.close()


# --- a listener -----------------------------------------------------------------------------------


class Broker:
    """A listener, and the links of those it has let in."""

    def __init__(self, certificates: Certificates, **bounds: Any) -> None:
        self.links: list[FrameConnection] = []
        self.lost: list[CipherMQError | None] = []
        self.clients: list[FrameConnection] = []
        tls = certificates.server()
        self.listener = ZmqListener(
            ("127.0.0.1", 0), lambda: tls, ConnectionAcceptor({"cmq/2": self._session}, **bounds)
        )
        self.url = f"zmq+tls://127.0.0.1:{self.listener.start()[1]}"

    async def close(self) -> None:
        await self.listener.close()
        for client in self.clients:
            client.abort()
            await client.wait_closed()

    def _session(self, channel: TlsConnection, client: str) -> None:
        link = FrameConnection(channel)
        link.attach(lambda _: link.send(Hello(client=client)), self.lost.append)
        self.links.append(link)


@pytest.fixture
async def listen(certificates: Certificates) -> AsyncIterator[Callable[..., Broker]]:
    """Makes brokers, and closes them."""
    made: list[Broker] = []

    def make(**bounds: Any) -> Broker:
        made.append(Broker(certificates, **bounds))
        return made[-1]

    yield make
    for broker in made:
        await broker.close()


async def joined(broker: Broker, certificates: Certificates) -> asyncio.Future[Any]:
    """Connect a client, and return a future for the reason why its connection ends."""
    lost = asyncio.get_running_loop().create_future()
    async with asyncio.timeout(TIMEOUT):
        dialled = await dial(
            broker.url,
            certificates.client("alice"),
            hello=Hello(),
            on_frame=lambda _: None,
            on_lost=lost.set_result,
        )
    broker.clients.append(dialled)
    return lost


async def test_a_full_server_refuses_with_the_reason(
    listen: Callable[..., Broker], certificates: Certificates
) -> None:
    broker = listen(max_connections=1)
    lost = await joined(broker, certificates)
    with pytest.raises(ConnectionLost, match="1 connections"):
        await joined(broker, certificates)
    broker.links[0].abort()
    async with asyncio.timeout(TIMEOUT):
        await lost


async def test_a_stopping_server_refuses_new_sessions_and_ends_old_ones(
    listen: Callable[..., Broker],
    certificates: Certificates,
) -> None:
    broker = listen()
    lost = await joined(broker, certificates)
    broker.listener.stop()
    with pytest.raises(ConnectionLost, match="stopping"):
        await joined(broker, certificates)
    await broker.listener.close()
    async with asyncio.timeout(TIMEOUT):
        assert "dropped" in str(await lost)
    assert "closed" in str(broker.lost[0])


async def test_sending_while_the_listener_closes_raises_nothing(
    listen: Callable[..., Broker],
    certificates: Certificates,
) -> None:
    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: faults.append(what))
    broker = listen()
    lost = await joined(broker, certificates)
    closing = asyncio.create_task(broker.listener.close())
    await asyncio.sleep(0)
    broker.links[0].send(Ping(request=1))
    broker.links[0].close()
    await closing
    async with asyncio.timeout(TIMEOUT):
        await lost
    assert faults == []


@pytest.mark.extended
async def test_a_failing_connection_does_not_stop_the_timers(
    listen: Callable[..., Broker], certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: faults.append(what))
    broker = listen()
    await joined(broker, certificates)
    (channel,) = broker.listener._connections.values()

    looked: list[int] = []

    def fails() -> None:
        looked.append(1)
        raise ZeroDivisionError

    monkeypatch.setattr(channel, "tick", fails)
    async with asyncio.timeout(TIMEOUT):
        while len(looked) < 3:
            await asyncio.sleep(0.01)
    assert all(isinstance(fault["exception"], ZeroDivisionError) for fault in faults)


# --- reader ---------------------------------------------------------------------------------------


@pytest.fixture
def context() -> Any:
    made: zmq.Context[Any] = zmq.Context()
    yield made
    made.destroy(linger=0)


async def test_a_message_that_fails_does_not_leave_the_next_lying_there(
    context: zmq.Context[Any],
) -> None:
    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: faults.append(what))
    heard: list[bytes] = []
    done = asyncio.Event()

    def take(frames: list[Buffer]) -> None:
        heard.append(bytes(frames[0]))
        if len(heard) == 3:
            done.set()
        raise ZeroDivisionError

    here, there = socket_io.new_socket(zmq.PAIR, context), context.socket(zmq.PAIR)
    here.bind("inproc://wires")
    there.connect("inproc://wires")
    wires = ZmqReader(here, take)
    for message in (b"1", b"2", b"3"):
        there.send(message)
    async with asyncio.timeout(TIMEOUT):
        await done.wait()
    assert heard == [b"1", b"2", b"3"]
    wires.close()


async def test_a_terminated_context_ends_a_clients_connection(
    listen: Callable[..., Broker], certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: faults.append(what))
    context: zmq.Context[Any] = zmq.Context()
    make: Callable[..., Any] = socket_io.new_socket
    monkeypatch.setattr(zmq_connection, "new_socket", lambda kind: make(kind, context))
    broker = listen()
    lost = await joined(broker, certificates)
    thread = threading.Thread(target=context.term, daemon=True)
    thread.start()
    async with asyncio.timeout(TIMEOUT):
        error = await lost
        while thread.is_alive():
            await asyncio.sleep(0.01)
    assert isinstance(error, ConnectionLost)
    assert "terminated" in str(error)
    assert faults == []


async def test_a_terminated_context_ends_a_servers_connections(
    listen: Callable[..., Broker], certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    broker = listen()
    await joined(broker, certificates)
    assert broker.listener._zmq is not None
    thread = threading.Thread(target=broker.listener._zmq.term, daemon=True)
    thread.start()
    async with asyncio.timeout(TIMEOUT):
        while not broker.lost or thread.is_alive():
            await asyncio.sleep(0.01)
    assert "terminated" in str(broker.lost[0])
    assert any(each.levelname == "ERROR" and "ZeroMQ" in each.message for each in caplog.records)
