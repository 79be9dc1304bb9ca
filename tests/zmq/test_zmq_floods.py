"""Floods of unauthenticated peers and of unread answers take a bounded amount of memory."""

from __future__ import annotations

import asyncio
import gc
import logging
import ssl
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import zmq
from ciphermq._common import limits
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport.listener import ConnectionAcceptor
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tls_pump import TlsPump
from ciphermq.zmq import SessionLimits, TlsRouter
from ciphermq.zmq.protocol.blocks import ALPN
from ciphermq.zmq.protocol.packet import Buffer, PacketHeader, PacketKind
from ciphermq.zmq.sockets.connection import ZmqTlsConnection
from ciphermq.zmq.sockets.listener import ZmqListener
from support.security.certificates import Certificates
from support.suite.soak import SOAK, sized
from support.waiting import TIMEOUT

IDENTITIES = sized(12_000, soak=100_000)
"""So many that keeping their TLS state would take more than twice `MAX_GROWTH`."""

SETTLED = sized(1500, soak=10_000)
"""Identities that fill every handshake slot; later ones can only displace others."""

START = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
"""The start of a ClientHello whose rest never comes."""

WAVES = (range(SETTLED), range(SETTLED, IDENTITIES))

MAX_GROWTH = 100 * limits.MIB
"""The growth of the process in all. Each identity that is kept takes over 20 KiB."""

MAX_BYTES_EACH = limits.KIB
"""The growth for each identity after `SETTLED`. Only a long run averages out the allocator."""

MAX_BLOCKS_EACH = 1
"""Python's memory blocks for each identity after `SETTLED`: any leak reaches it."""


pytestmark = pytest.mark.extended


def resident() -> int:
    """Bytes of this process that are in memory."""
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * 4096


class Growth:
    """The growth of the process, in all and after every handshake slot is filled."""

    def __init__(self) -> None:
        self._before, self._settled, self._blocks = resident(), 0, 0

    def after(self, wave: range) -> None:
        """Measure while the server is idle: connections that are ending would hide a leak."""
        if wave.stop == SETTLED:
            self._settled, self._blocks = resident(), sys.getallocatedblocks()
        else:
            self._check()

    def _check(self) -> None:
        now = resident()
        assert now - self._before < MAX_GROWTH
        later = IDENTITIES - SETTLED
        assert sys.getallocatedblocks() - self._blocks < later * MAX_BLOCKS_EACH
        if SOAK:
            assert now - self._settled < later * MAX_BYTES_EACH


class Flood:
    """One DEALER as the last hop of many clients, each with a session of its own."""

    def __init__(self, address: str, numbers: range) -> None:
        self._numbers = numbers
        self._socket = zmq.Context.instance().socket(zmq.DEALER)
        self._socket.linger, self._socket.sndtimeo = 0, int(TIMEOUT * 1000)
        self._socket.connect(address)
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        send = self._socket.send_multipart
        for number in self._numbers:
            head = PacketHeader(PacketKind.DATA, number.to_bytes(16, "big")).encode()
            send([b"%d" % number, b"", head + START])

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._thread.join()
        self._socket.close()


def test_a_router_bounds_its_sessions_in_a_flood_of_identities(certificates: Certificates) -> None:
    tls, bounds = certificates.server(protocols=(ALPN,)), SessionLimits(handshakes=100)
    with TlsRouter(tls, bounds=bounds) as router, ExitStack() as floods:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        growth, most = Growth(), 0
        deadline = time.monotonic() + TIMEOUT
        for wave in WAVES:
            floods.enter_context(Flood(f"tcp://127.0.0.1:{port}", wave))
            while router._machine.refused < wave.stop - 100:
                with router._socket_lock:
                    router._end.take_in()
                    router._end.push()
                most = max(most, router.sessions)
                assert time.monotonic() < deadline, router._machine.refused
            assert most == router.sessions == 100
            growth.after(wave)


async def flooded_broker(tls: ssl.SSLContext) -> int:
    """The most connections there were at a time."""
    acceptor, most, growth = ConnectionAcceptor({}), 0, Growth()
    options = LinkOptions(handshake_timeout=TIMEOUT)
    listener = ZmqListener(("127.0.0.1", 0), lambda: tls, acceptor, options=options)
    port = listener.start()[1]
    async with asyncio.timeout(TIMEOUT):
        # The floods stay connected: log records of their lost handshakes would count as growth.
        with ExitStack() as floods:
            for wave in WAVES:
                floods.enter_context(Flood(f"tcp://127.0.0.1:{port}", wave))
                while acceptor.counters["accepted"] < wave.stop:
                    most = max(most, len(listener._connections), acceptor.connections)
                    await asyncio.sleep(0)
                for _ in range(3):  # displaced connections end in the loop's next iterations
                    await asyncio.sleep(0)
                growth.after(wave)
    await listener.close()
    return most


def test_a_broker_bounds_handshakes_and_log_lines_in_a_flood_of_identities(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    tls = certificates.server(protocols=(ALPN,))
    assert asyncio.run(flooded_broker(tls)) == limits.MAX_HANDSHAKES
    lines = [line for line in caplog.messages if "number=" in line]
    assert 0 < len(lines) <= TIMEOUT + 1
    # Those that still were there at the end are logged one by one.
    assert len(caplog.messages) <= len(lines) + limits.MAX_HANDSHAKES


async def test_unread_answers_do_not_pile_up(certificates: Certificates) -> None:
    sent: list[list[Buffer]] = []
    has_capacity = True

    def send(frames: list[Buffer]) -> None:
        if not has_capacity:
            raise zmq.Again
        sent.append(frames)

    def unused(_: object) -> None:
        raise AssertionError("there is no handshake in this test")

    channel = ZmqTlsConnection(
        TlsPump(certificates.server(protocols=(ALPN,))),
        b"t" * 16,
        send,
        unused,
        unused,
        role=Role.SERVER,
        peer="a peer",
        before=(b"",),
    )
    has_capacity = False
    for _ in range(1000):
        channel.receive(PacketHeader(PacketKind.PING, b"t" * 16), [])
    assert len(channel._stuck) == 1
    has_capacity = True
    channel.tick()
    assert len(sent) == 2  # the one that was stuck, and one for all the others
    channel._finish()
    channel._on_failed = lambda _: None
    await channel.wait_closed()
