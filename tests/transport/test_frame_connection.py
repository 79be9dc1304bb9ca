"""A `FrameConnection` over real TLS: frames, the ways to end, peers that misbehave."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
from collections.abc import Callable
from typing import Any

import pytest

from ciphermq.errors import (
    ConnectionLost,
    FrameTooLarge,
    LocalProtocolError,
    QueueFull,
    RemoteProtocolError,
    ResourceLimit,
    UnknownFrame,
    WaitTimeout,
)
from ciphermq.protocol.cmq2.codec import HEAD, encode
from ciphermq.protocol.cmq2.frames import (
    Close,
    ConfirmFrame,
    ConfirmKind,
    Credit,
    Frame,
    FrameType,
    Hello,
    Ok,
    Ping,
    PublishFrame,
    Reconnect,
)
from ciphermq.protocol.cmq2.rules import MAX_FRAME
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_pump import TlsPump
from support.security.certificates import Certificates
from support.waiting import scaled

QUICK = LinkOptions(frame_timeout=0.4, heartbeat=0.4, write_stall_timeout=0.4, linger=0.2)


class RawPeer:
    """A peer that has a good certificate and says whatever it likes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def connect(cls, port: int, context: ssl.SSLContext, *, greet: bool = True) -> RawPeer:
        raw_peer = cls(
            *await asyncio.open_connection(
                "127.0.0.1", port, ssl=context, server_hostname="localhost", limit=2**22
            )
        )
        if greet:
            raw_peer.say(Hello())
        return raw_peer

    def say(self, frame: Frame) -> None:
        self.writer.writelines(encode(frame))

    async def hear(self) -> bytes:
        """Everything until the server ends the connection."""
        async with asyncio.timeout(scaled(20)):
            try:
                return await self.reader.read(-1)
            except ConnectionError:
                return b""

    def leave(self) -> None:
        self.writer.transport.abort()


@pytest.fixture
async def raw_peer(start: Callable[..., Any], certificates: Certificates) -> Any:
    """A function that starts a server, and returns its end of a new connection and the raw peer."""
    met: list[RawPeer] = []

    async def meet(options: LinkOptions = QUICK, *, greet: bool = True) -> Any:
        server = start(options=options)
        met.append(await RawPeer.connect(server.port, certificates.client("alice"), greet=greet))
        return await server.next(), met[-1]

    yield meet
    for each in met:
        each.leave()


async def test_each_side_knows_its_peers_hello_and_address(
    server, certificates: Certificates
) -> None:
    client = await server.dial("alice")
    end = await server.next()
    assert client.link.hello == Hello(client="alice")
    assert end.link.hello == Hello()
    assert client.link.protocol == end.link.protocol == "cmq/2"
    assert client.link.peer == f"127.0.0.1:{server.port}"
    assert end.link.peer.startswith("127.0.0.1:")
    assert ssl.DER_cert_to_PEM_cert(end.link.peer_certificate) == (
        certificates.path("alice", "crt").read_text()
    )
    assert client.link.open
    assert client.link.writable


async def test_frames_of_all_sizes_arrive_and_are_answered(server) -> None:
    client = await server.dial()
    end = await server.next()
    sizes = [0, 1, 3000, 70_000, MAX_FRAME - 100, 17]
    for seq, size in enumerate(sizes, 1):
        client.link.send(PublishFrame(seq, False, bytes([seq]) * size))
        client.link.send(Credit(consumer=1, messages=seq))
    await end.until(lambda end: len(end.frames) == 1 + 2 * len(sizes))
    published = [frame for frame in end.frames if isinstance(frame, PublishFrame)]
    assert [bytes(frame.sealed) for frame in published] == [
        bytes([seq]) * size for seq, size in enumerate(sizes, 1)
    ]
    end.link.send(ConfirmFrame(ConfirmKind.PUBLISH, len(sizes)))
    await client.until(lambda end: end.frames)
    assert client.frames == [ConfirmFrame(ConfirmKind.PUBLISH, len(sizes))]


async def test_frames_of_one_loop_iteration_share_a_record(server) -> None:
    client = await server.dial()
    end = await server.next()
    before = client.link._tls.records
    for messages in range(200):
        client.link.send(Credit(consumer=1, messages=messages))
    await end.until(lambda end: len(end.frames) == 201)
    assert client.link._tls.records == before + 1


async def test_a_frame_that_may_wait_goes_with_the_next_one(server) -> None:
    client = await server.dial()
    end = await server.next()
    before = client.link._tls.records
    client.link.send(Credit(consumer=1, messages=1), linger=3600)
    await asyncio.sleep(0.05)
    assert client.link._tls.records == before
    client.link.send(Credit(consumer=1, messages=2))
    await end.until(lambda end: len(end.frames) == 3)
    assert client.link._tls.records == before + 1
    client.link.send(Credit(consumer=1, messages=3), linger=0.001)
    await end.until(lambda end: len(end.frames) == 4)
    assert [frame.messages for frame in end.frames[1:]] == [1, 2, 3]


async def test_a_close_in_order_loses_nothing(server) -> None:
    client = await server.dial()
    end = await server.next()
    client.link.send(PublishFrame(1, False, bytes(500_000)))
    client.link.close("done")
    assert not client.link.open
    assert await client.end() is None
    assert await end.end() is None
    assert [type(frame) for frame in end.frames] == [Hello, PublishFrame, Close]
    client.link.send(PublishFrame(2, False, b""))  # ignored, without an error
    client.link.close()
    await client.link.wait_closed()
    assert server.listener.connections == 0


async def test_sending_a_forbidden_frame_is_a_local_protocol_error(server) -> None:
    client = await server.dial()
    with pytest.raises(LocalProtocolError):
        client.link.send(Reconnect())
    with pytest.raises(LocalProtocolError):
        client.link.send(PublishFrame(7, False, b""))


async def test_a_close_with_a_code_is_the_peers_refusal(server) -> None:
    client = await server.dial()
    end = await server.next()
    end.link.fail(QueueFull("it is full"))
    error = await client.end()
    assert isinstance(error, QueueFull)
    assert str(error) == "it is full"
    assert isinstance(await end.end(), QueueFull)


async def test_a_peer_that_does_not_close_is_aborted(raw_peer) -> None:
    end, _ = await raw_peer()
    await end.until(lambda end: end.frames)
    end.link.close()
    error = await end.end()
    assert isinstance(error, ConnectionLost)
    assert "0.2 s" in str(error)


async def test_an_aborted_connection_is_reported_as_lost(server) -> None:
    client = await server.dial()
    end = await server.next()
    client.link.abort()
    await client.end()
    error = await end.end()
    assert isinstance(error, ConnectionLost)
    assert end.link.peer in str(error)


async def test_a_truncated_frame_is_reported(raw_peer) -> None:
    end, peer = await raw_peer()
    peer.writer.write(HEAD.pack(1000, FrameType.PUBLISH) + b"not all of it")
    await end.until(lambda end: end.frames)
    await asyncio.sleep(0.02)
    peer.leave()
    assert "frame" in str(await end.end())


@pytest.mark.parametrize(
    ("data", "error", "code"),
    [
        (HEAD.pack(MAX_FRAME + 1, FrameType.PUBLISH), FrameTooLarge, "frame-too-large"),
        (HEAD.pack(5, 99) + b"what", UnknownFrame, "unknown-frame"),
        (b"GET / HTTP/1.1\r\n\r\n", UnknownFrame, "unknown-frame"),
        (b"".join(encode(Hello(version=3))), RemoteProtocolError, "protocol"),
        (b"".join(encode(Reconnect())), RemoteProtocolError, "protocol"),
    ],
)
async def test_a_protocol_error_reaches_both_sides(raw_peer, data, error, code) -> None:
    end, peer = await raw_peer(greet="version" not in repr(data) and data[4] != FrameType.HELLO)
    peer.writer.write(data)
    heard = await peer.hear()
    assert code.encode() in heard  # a CLOSE with that code
    reason = await end.end()
    assert type(reason) is error
    assert " at 127.0.0.1:" in str(reason)


@pytest.mark.extended
async def test_a_peer_without_hello_times_out(raw_peer) -> None:
    end, _ = await raw_peer(LinkOptions(handshake_timeout=1), greet=False)
    error = await end.end()
    assert isinstance(error, WaitTimeout)
    assert "HELLO" in str(error)


@pytest.mark.extended
async def test_a_frame_sent_byte_by_byte_times_out(raw_peer) -> None:
    end, peer = await raw_peer(LinkOptions(frame_timeout=0.4, heartbeat=5, linger=0.2))
    data = b"".join(encode(PublishFrame(1, False, bytes(1000))))
    for byte in data:
        if end.lost.done():
            break
        peer.writer.write(bytes([byte]))
        await asyncio.sleep(0.02)
    error = await end.end()
    assert isinstance(error, WaitTimeout)
    assert re.search(r"frame.* 0\.4 s", str(error))


@pytest.mark.extended
async def test_a_silent_peer_is_pinged_and_then_disconnected(raw_peer) -> None:
    end, peer = await raw_peer()
    heard = await peer.hear()  # the peer reads, but never answers a PING
    assert b"".join(encode(Ping(request=0))) in heard
    error = await end.end()
    assert isinstance(error, ConnectionLost)
    assert "1.2 s" in str(error)


@pytest.mark.extended
async def test_heartbeats_keep_a_connection_alive(start: Callable[..., Any]) -> None:
    server = start(options=QUICK)
    client = await server.dial(options=QUICK)
    end = await server.next()
    await asyncio.sleep(4 * 0.4)
    assert not client.lost.done()
    assert not end.lost.done()
    # Heartbeats are between the links alone.
    assert client.frames == []
    assert end.frames == [Hello()]


async def test_a_ping_of_ones_own_is_answered(server) -> None:
    client = await server.dial()
    client.link.send(Ping(request=5))
    await client.until(lambda end: end.frames)
    assert client.frames == [Ok(request=5)]


@pytest.mark.extended
async def test_a_peer_that_stops_reading_times_out(raw_peer) -> None:
    end, peer = await raw_peer(
        LinkOptions(write_stall_timeout=0.4, heartbeat=5, linger=0.2, write_high_water=100_000)
    )
    await end.until(lambda end: end.frames)
    peer.writer.transport.pause_reading()
    request = 0
    while not end.lost.done():
        if end.link.writable:
            request += 1
            end.link.send(Ok(request=request, result=bytes(50_000)))
        await asyncio.sleep(0.001)
    assert request < 500  # bytes in flight are bounded by the sockets' buffers
    error = await end.end()
    assert isinstance(error, WaitTimeout)
    assert re.search(r"bytes.* 0\.4 s", str(error))


async def test_reading_pauses_while_a_peer_reads_no_answers(start) -> None:
    server = start(options=LinkOptions(write_high_water=100_000, max_unsent=500_000))
    client = await server.dial()
    end = await server.next()
    await end.until(lambda end: end.frames)
    assert client.link is not None
    client.link.pause_reading()
    request = 0
    while not end.link.behind:
        request += 1
        end.link.send(Ok(request=request, result=bytes(50_000)))
        await asyncio.sleep(0)
    client.link.send(Ping(request=7))
    client.link.send(Credit(consumer=1, messages=1))
    await end.until(lambda end: len(end.frames) == 2)
    for messages in range(2, 5):
        client.link.send(Credit(consumer=1, messages=messages))
    await asyncio.sleep(0.1)
    assert len(end.frames) == 2
    # The end of a session's own pause does not end this one.
    end.link.pause_reading()
    end.link.resume_reading()
    await asyncio.sleep(0.1)
    assert len(end.frames) == 2
    client.link.resume_reading()
    await end.until(lambda end: len(end.frames) == 5)
    await client.until(lambda end: Ok(request=7) in end.frames)


async def test_writable_turns_true_again(server) -> None:
    client = await server.dial(options=LinkOptions(write_high_water=100_000))
    end = await server.next()
    end.link.pause_reading()
    seq = 0
    while client.link.writable:
        seq += 1
        client.link.send(PublishFrame(seq, False, bytes(50_000)))
        await asyncio.sleep(0)
    assert client.writable == 0
    end.link.resume_reading()
    await client.until(lambda end: end.writable)
    assert client.link.writable
    await end.until(lambda end: len(end.frames) == 1 + seq)


async def test_writable_counts_unflushed_frames(server) -> None:
    client = await server.dial(options=LinkOptions(write_high_water=100_000))
    client.link.send(PublishFrame(1, False, bytes(100_000)))
    assert not client.link.writable
    await client.until(lambda end: end.writable)
    assert client.link.writable


async def test_a_connection_is_replaced_before_its_keys_are_used_up(
    start: Callable[..., Any],
) -> None:
    options = LinkOptions(tls_records=100)
    server = start(options=options)
    client = await server.dial()
    end = await server.next()
    client.link.send(PublishFrame(1, False, bytes(1_000_000)))
    client.link.send(PublishFrame(2, False, bytes(1_000_000)))
    await client.until(lambda end: end.frames)
    assert [type(frame) for frame in client.frames] == [Reconnect]
    assert not end.lost.done()
    client.link.send(PublishFrame(3, False, bytes(1_000_000)))
    client.link.send(PublishFrame(4, False, bytes(1_000_000)))
    assert "reconnect" in str(await end.end())


async def test_a_client_replaces_a_connection_by_its_own_count(server) -> None:
    client = await server.dial(options=LinkOptions(tls_records=100))
    client.link.send(PublishFrame(1, False, bytes(1_000_000)))
    client.link.send(PublishFrame(2, False, bytes(1_000_000)))
    await client.until(lambda end: end.frames)
    assert isinstance(client.frames[0], Reconnect)
    assert not client.lost.done()


@pytest.mark.extended
async def test_dialling_can_be_cancelled(server, certificates: Certificates) -> None:
    async def hold(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()  # never sends HELLO

    silent = await asyncio.start_server(hold, "127.0.0.1", 0, ssl=certificates.server())
    port = silent.sockets[0].getsockname()[1]
    task = asyncio.create_task(server.dial(url=f"cmq://127.0.0.1:{port}"))
    await asyncio.sleep(0.1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    with pytest.raises(WaitTimeout, match="HELLO"):
        options = LinkOptions(handshake_timeout=1)
        await server.dial(url=f"cmq://127.0.0.1:{port}", options=options)
    silent.close()


async def test_a_refusal_before_hello_reaches_the_client(start: Callable[..., Any]) -> None:
    server = start(max_connections_per_client=1)
    await server.dial("alice")
    with pytest.raises(ResourceLimit, match=r"alice.* 1 "):
        await server.dial("alice")
    await server.dial("bob")


async def test_a_write_after_a_bad_record_does_not_hide_the_reason(
    server: Any, certificates: Certificates
) -> None:
    bad_record = b"\x17\x03\x03\x00\x30" + bytes(48)
    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: faults.append(what))
    pump = TlsPump(certificates.client("alice"), server_name="localhost")
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    async with asyncio.timeout(scaled(30)):
        while not pump.handshake():
            writer.write(pump.outgoing())
            pump.receive(await reader.read(65_536))
        for part in encode(Hello()):
            pump.write(part)
        writer.write(pump.outgoing() + bad_record)  # the HELLO will be answered
        end = await server.next()
        pump.receive(await reader.read(-1))
        with pytest.raises(OSError, match="BAD_RECORD_MAC"):
            pump.fill(memoryview(bytearray(65_536)))
        writer.close()
    assert "damaged" in str(await end.end())
    assert [type(frame) for frame in end.frames] == [Hello]
    assert faults == []


@pytest.mark.parametrize("is_reset", [False, True])
async def test_an_urgent_frame_is_dropped_while_the_socket_closes(raw_peer, is_reset):
    """The event loop reports a connection's end one iteration after it has seen that end."""
    for _ in range(2):  # the second connection gets the first one's file descriptors
        end, peer = await raw_peer(LinkOptions())
        await end.until(lambda it: it.frames)
        if is_reset:
            peer.leave()
        else:
            with peer.writer.get_extra_info("socket").dup() as plain:
                plain.shutdown(socket.SHUT_WR)
        while not end.lost.done():
            end.link.send(Reconnect(), urgent=True)
            end.link.send(Reconnect(), urgent=True)
            await asyncio.sleep(0)
        assert isinstance(await end.end(), ConnectionLost)
