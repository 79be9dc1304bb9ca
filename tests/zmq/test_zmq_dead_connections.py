"""A client leaves a connection or an address that has gone silent, and keeps one that is alive."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest
from zmq_kit import Echo, client, server

from ciphermq.errors import ConnectionLost, WaitTimeout
from ciphermq.testing.processes import free_port
from ciphermq.zmq import Timeouts, TlsDealer, TlsReq, TlsRouter
from ciphermq.zmq import asyncio as looped
from support.machine.names import Name
from support.machine.silence import Nat, silent
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

QUICK = Timeouts(handshake=0.5, keepalive=0.15)


@pytest.fixture
def nat(echo) -> Iterator[Nat]:
    end: Echo = echo()
    with closing(Nat(int(end.address.rpartition(":")[2]))) as made:
        yield made


def ask_until_answered(sock: TlsDealer, timeout: float) -> None:
    """Send again after each timeout, as the manual's client does."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(WaitTimeout, ConnectionLost):
            sock.send(b"?", timeout=timeout)
            assert sock.recv(timeout=timeout) == b"alice?"
            return
    pytest.fail("no answer")


@pytest.mark.parametrize(
    ("kind", "timeout"),
    # The REQ's application gives up before the handshake's timeout, or after it.
    [(TlsReq, 0.3), (TlsReq, 0.8), (TlsDealer, TIMEOUT)],
)
def test_a_client_with_one_server_reconnects_after_a_nats_restart(
    nat: Nat, dealer, kind: type[TlsDealer], timeout: float
) -> None:
    alice = dealer(f"tcp://127.0.0.1:{nat.port}", kind=kind, times=QUICK)
    alice.socket.linger = 1234
    ask_until_answered(alice, TIMEOUT)
    nat.restart()
    ask_until_answered(alice, timeout)
    with alice._socket_lock:  # the background thread changes the option while it reconnects
        assert alice.socket.linger == 1234


async def test_an_asyncio_client_reconnects_after_a_nats_restart(nat: Nat, certificates) -> None:
    async with looped.TlsReq(client(certificates), server_name="localhost", times=QUICK) as alice:
        alice.connect(f"tcp://127.0.0.1:{nat.port}")
        async with asyncio.timeout(TIMEOUT):
            for _ in range(2):
                answer = None
                while answer is None:
                    with suppress(TimeoutError, WaitTimeout):
                        await alice.send(b"?")
                        answer = await asyncio.wait_for(alice.recv(), 0.3)
                assert answer == b"alice?"
                nat.restart()


def test_a_slow_service_keeps_its_clients_connection(dealer, certificates) -> None:
    with (
        TlsRouter(server(certificates)) as router,
        closing(Nat(router.socket.bind_to_random_port("tcp://127.0.0.1"))) as nat,
    ):
        alice = dealer(f"tcp://127.0.0.1:{nat.port}", kind=TlsReq)
        for _ in range(3):
            alice.send(b"?")
            router.recv(timeout=TIMEOUT)
            with pytest.raises(WaitTimeout):
                alice.recv(timeout=0)
        assert nat.connections == 1


@pytest.mark.parametrize("kind", [TlsReq, TlsDealer])
@pytest.mark.parametrize("immediate", [False, True])
def test_a_client_passes_the_silent_first_address_of_a_name(
    echo, dealer, monkeypatch: pytest.MonkeyPatch, kind: type[TlsDealer], immediate: bool
) -> None:
    port = free_port()
    echo(at=f"tcp://127.0.0.2:{port}")
    # ZeroMQ resolves the name by itself, to the first of these addresses.
    Name(monkeypatch, "127.0.0.1", "127.0.0.2", name="localhost")
    with silent(port, "127.0.0.1"):
        alice = dealer("", kind=kind, times=Timeouts(handshake=0.7))
        # With IMMEDIATE, ZeroMQ accepts no message until it is connected.
        alice.socket.immediate = immediate
        alice.connect(f"tcp://localhost:{port}")
        ask_until_answered(alice, TIMEOUT)


@pytest.mark.parametrize(
    ("kind", "servers"),
    [
        (TlsReq, "running"),
        (TlsDealer, "running"),
        (TlsDealer, "running,stopped"),
        (TlsDealer, "stopped,running"),
    ],
)
def test_a_client_with_a_routing_id_reconnects_after_a_nats_restart(
    nat: Nat, dealer, kind: type[TlsDealer], servers: str
) -> None:
    alice = dealer("", kind=kind, times=QUICK)
    alice.socket.routing_id = b"alice"
    for state in servers.split(","):
        alice.connect(f"tcp://127.0.0.1:{nat.port if state == 'running' else free_port()}")
    for _ in range(2):
        ask_until_answered(alice, 0.8)
        nat.restart()
    ask_until_answered(alice, 0.8)
    with alice._socket_lock:  # the background thread changes the option while it reconnects
        assert alice.socket.routing_id == b"alice"


@pytest.mark.parametrize("kind", [TlsReq, TlsDealer])
def test_a_client_keeps_its_routing_id_if_the_server_returns_during_a_probe(
    echo, dealer, certificates, kind: type[TlsDealer]
) -> None:
    """The server's application may know its clients by their envelopes."""
    address = f"tcp://127.0.0.1:{free_port()}"
    alice = dealer("", kind=kind, times=Timeouts(handshake=0.7))
    alice.socket.routing_id = b"alice"
    alice.connect(address)
    tls = server(certificates)

    def is_probing() -> bool:
        if kind is TlsReq:  # a REQ begins a handshake only for a request
            with suppress(WaitTimeout):
                alice.send(b"?")
                alice.recv(timeout=0.05)
        return alice._end._servers.is_probing

    until(is_probing)
    end: Echo = echo(tls, at=address)
    ask_until_answered(alice, TIMEOUT)
    assert {peer.envelope[0] for peer, _ in end.heard} == {b"alice"}
