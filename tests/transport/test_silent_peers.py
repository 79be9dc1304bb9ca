"""Unauthenticated peers that hold connections open delay no client, on either port."""

from __future__ import annotations

import asyncio
import resource
import socket
import ssl
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from http import HTTPStatus
from typing import Any
from unittest.mock import Mock

import pytest

from ciphermq._common import limits
from ciphermq.http.server import HttpServer, Request, Response, text
from ciphermq.transport import handshakes
from ciphermq.transport.client_hello import MAX_HELLO, is_incomplete
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_pump import TlsPump
from support.waiting import TIMEOUT, until_async

NO_TIMEOUT = LinkOptions(handshake_timeout=600, linger=600)
"""No peer is timed out during a test, so a client that connects has not waited for that."""


def client_hello() -> bytes:
    pump = TlsPump(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), server_name="localhost")
    pump.handshake()
    return pump.outgoing()


def record(body: bytes) -> bytes:
    return b"\x16\x03\x01" + len(body).to_bytes(2) + body


HELLO = client_hello()
STARTS = (b"", HELLO[:1], HELLO[:5], HELLO[: len(HELLO) // 2], HELLO[:-1], record(HELLO[5:50]))


@pytest.fixture
def peer() -> Iterator[Callable[..., socket.socket]]:
    """Connects to a port, sends some bytes, and then nothing more."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2500), hard))
    made: list[socket.socket] = []

    def connect(port: int, data: bytes = b"", source: str = "127.0.0.1") -> socket.socket:
        made.append(socket.create_connection(("127.0.0.1", port), TIMEOUT, (source, 0)))
        made[-1].sendall(data)
        made[-1].setblocking(False)
        return made[-1]

    yield connect
    for each in made:
        each.close()
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def is_closed(sock: socket.socket) -> bool:
    try:
        with suppress(ConnectionError):
            while sock.recv(65536):
                pass
    except BlockingIOError:
        return False
    return True


def test_a_client_hello_is_complete_with_its_last_byte() -> None:
    in_three = record(HELLO[5:7]) + record(HELLO[7:50]) + record(HELLO[50:])
    for whole in (HELLO, in_three):
        assert all(is_incomplete(whole[:size]) for size in range(len(whole)))
        assert not is_incomplete(whole)


@pytest.mark.parametrize(
    "data",
    [b"GET / HTTP/1.1", b"\x16\x03\x01\xff\xff", record(b"") * 9, record(b"\1\xff") * MAX_HELLO],
    ids=["HTTP", "a record that is too long", "empty records", "no end"],
)
def test_what_cannot_become_a_client_hello_is_left_to_tls(data: bytes) -> None:
    assert not is_incomplete(data)


@pytest.mark.extended
async def test_a_thousand_silent_peers_take_no_handshake_slot(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 1)
    server = start(options=NO_TIMEOUT)
    for number in range(1000):
        peer(server.port, STARTS[number % len(STARTS)])
        await asyncio.sleep(0)
    await server.dial("alice")
    assert server.listener.connections == 1001
    assert server.listener.counters["refused"] == 0
    server.listener.stop()
    assert server.listener.connections == 1


async def test_peers_of_other_protocols_take_no_handshake_slot(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 1)
    server = start(options=NO_TIMEOUT)
    for data in (b"GET / HTTP/1.1\r\n", b"AMQP\0\0\x09\x01", bytes(50)):
        peer(server.port, data)
    await server.dial("alice")


async def test_the_oldest_silent_peer_is_displaced_at_the_limit_on_connections(
    start: Callable[..., Any], peer: Callable[..., socket.socket]
) -> None:
    server = start(options=NO_TIMEOUT, max_connections=10)
    first = await server.dial("alice")
    silent = [peer(server.port, STARTS[number % len(STARTS)]) for number in range(30)]
    await server.dial("bob")
    assert server.listener.connections == 10
    assert server.listener.counters["displaced"] == 22
    await until_async(lambda: [is_closed(each) for each in silent] == [True] * 22 + [False] * 8)
    assert first.link.open
    assert server.listener.acceptor.why_all_refused() is None
    assert not server.listener.acceptor.full("zmq:1"), "other listeners displace them too"


async def test_a_new_connection_is_not_displaced_before_it_could_speak(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(handshakes, "GRACE_PER_PEER", 600)
    server = start(options=NO_TIMEOUT, max_connections=2)
    slow, *_ = (peer(server.port) for _ in range(10))
    await until_async(lambda: server.listener.counters["accepted"] >= 2)
    slow.sendall(HELLO)
    assert await asyncio.get_running_loop().sock_recv(slow, 1) == HELLO[:1], "a ServerHello"
    assert server.listener.counters["refused"] == 0


async def test_peers_that_stall_after_their_client_hello_are_displaced(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 3)
    server = start(options=NO_TIMEOUT)
    stalled = [peer(server.port, HELLO) for _ in range(3)]
    await until_async(lambda: len(server.listener._handshakes._active) == 3)
    monkeypatch.setattr(handshakes, "STALL", 0.05)
    await server.dial("alice")
    await until_async(lambda: [is_closed(each) for each in stalled] == [True, False, False])
    counters = server.listener.counters
    assert (counters["displaced"], counters["refused"], counters["tls_failed"]) == (1, 1, 0)


async def test_one_host_with_many_handshakes_does_not_keep_another_waiting(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 1)
    server = start(options=NO_TIMEOUT)
    pending = server.listener._handshakes
    stalled = [peer(server.port, HELLO, "127.0.0.2") for _ in range(20)]
    await until_async(lambda: len(list(pending._queued)) == 19)
    alice = asyncio.create_task(server.dial("alice", options=NO_TIMEOUT))
    await until_async(lambda: len(list(pending._queued)) == 20)
    for each in stalled[:2]:
        each.close()
    await until_async(alice.done)
    assert alice.result().link.open


async def test_clients_that_connect_at_once_wait_and_displace_nobody(
    start: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 2)
    tls, active = None, []

    def context() -> ssl.SSLContext:
        active.append(len(server.listener._handshakes._active))
        return tls

    server = start(options=NO_TIMEOUT)
    tls, alice = server.certificates.server(), server.certificates.client("alice")
    server.listener._handshakes._context = context
    await asyncio.gather(*(server.dial(context=alice, options=NO_TIMEOUT) for _ in range(12)))
    assert (len(server.listener.established), server.listener.counters["refused"]) == (12, 0)
    assert max(active) == 1, "one other handshake at most when one begins"


async def test_no_handshake_is_displaced_while_others_succeed(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    server = start(options=NO_TIMEOUT, max_connections=2)
    slow = peer(server.port, HELLO)
    await server.dial("alice")
    (pending,) = server.listener._handshakes._active
    pending.active_since -= 601
    assert server.listener.acceptor.full("192.0.2.1:1")
    server.listener._handshakes._succeeded_at -= 601
    await server.dial("bob")
    await until_async(lambda: is_closed(slow))


async def test_every_stage_ends_with_the_timeout(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 1)
    server = start(options=LinkOptions(handshake_timeout=0.1))
    peers = [peer(server.port, data) for data in (*STARTS, HELLO, HELLO)]
    await until_async(lambda: server.listener.counters["tls_failed"] == len(peers))
    await until_async(lambda: all(map(is_closed, peers)))
    assert server.listener.connections == 0


async def test_a_timeout_just_as_the_handshake_begins_counts_as_a_failure(
    start: Callable[..., Any], peer: Callable[..., socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = handshakes.PendingHandshakes._start

    def begin_and_time_out(self: handshakes.PendingHandshakes, pending: Any) -> None:
        begin(self, pending)
        self._time_out(pending)

    monkeypatch.setattr(handshakes.PendingHandshakes, "_start", begin_and_time_out)
    server = start(options=NO_TIMEOUT)
    peer(server.port, HELLO)
    counters = server.listener.counters
    await until_async(lambda: counters["tls_failed"] + counters["probes"])
    assert counters["probes"] == 0


async def test_a_peer_that_resets_while_it_is_queued_leaves_nothing(
    start: Callable[..., Any],
    peer: Callable[..., socket.socket],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(handshakes, "STALL", 600)
    monkeypatch.setattr(limits, "MAX_HANDSHAKES", 1)
    server = start(options=NO_TIMEOUT)
    active, queued = peer(server.port, HELLO), peer(server.port, HELLO)
    await until_async(
        lambda: server.listener._handshakes._active and server.listener._handshakes._queued
    )
    queued.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    queued.close()
    active.close()
    server.listener._handshakes._context = begun = Mock(return_value=server.certificates.server())
    await until_async(lambda: server.listener.connections == 0)
    await server.dial("alice")
    assert begun.call_count == 1, "only alice's handshake was begun"
    assert [each for each in caplog.records if each.name == "asyncio"] == []


async def test_silent_peers_do_not_cut_an_http_answer(peer: Callable[..., socket.socket]) -> None:
    asked, go_on = asyncio.Event(), asyncio.Event()

    async def handler(request: Request) -> Response:
        if request.path == "/slow":
            asked.set()
            await go_on.wait()
        return text(HTTPStatus.OK, "ok")

    async def get(path: str) -> bytes:
        sock = peer(server.port, f"GET {path} HTTP/1.0\r\n\r\n".encode())
        return await asyncio.get_running_loop().sock_recv(sock, 12)

    server = HttpServer("127.0.0.1", 0, handler)
    await server.start()
    try:
        slow = asyncio.create_task(get("/slow"))
        await asked.wait()
        silent = [peer(server.port, b"GET /" * (number % 2)) for number in range(300)]
        assert await get("/health") == b"HTTP/1.1 200"
        await until_async(
            lambda: sum(not is_closed(each) for each in silent) < limits.HTTP_CONNECTIONS
        )
        go_on.set()
        assert await slow == b"HTTP/1.1 200"
    finally:
        await server.close()
    assert all(map(is_closed, silent))
