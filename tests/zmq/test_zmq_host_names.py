"""Endpoints with host names. Only Python's resolver knows these names, so a socket that left a name
to ZeroMQ would never connect."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
from zmq_kit import client

import zmq
from ciphermq.errors import ConnectionLost, WaitTimeout
from ciphermq.testing.processes import free_port
from ciphermq.zmq import Timeouts, TlsDealer, TlsReq
from ciphermq.zmq import asyncio as looped
from ciphermq.zmq.sockets import host_names
from ciphermq.zmq.sockets.host_names import NamedEndpoint
from support.machine.names import NAME, Name
from support.waiting import TIMEOUT, until


@pytest.fixture
def named(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Name]]:
    monkeypatch.setattr(host_names, "ZMQ_LOOK_UP_INTERVAL", 0.2)
    made: list[Name] = []

    def make(*addresses: str, name: str = NAME) -> Name:
        made.append(Name(monkeypatch, *addresses, name=name))
        return made[-1]

    yield make
    for each in made:
        each.answers.set()


def ask(sock: TlsDealer) -> None:
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(WaitTimeout, ConnectionLost):
            sock.send(b"?", timeout=2)
            assert sock.recv(timeout=2) == b"alice?"
            return
    pytest.fail("no answer")


@pytest.mark.parametrize("kind", [TlsReq, TlsDealer])
@pytest.mark.parametrize("hosts", [("up", "silent"), ("silent", "up")])
def test_a_name_without_an_answer_keeps_no_client_from_another_server(
    named, echo, dealer, kind: type[TlsDealer], hosts: tuple[str, str]
) -> None:
    port = echo().address.rpartition(":")[2]
    named("127.0.0.1", name="up.invalid")
    silent = named(name="silent.invalid")
    silent.answers.clear()
    # The failover must not depend on the long timeout after which a connection counts as dead.
    alice = dealer("", kind=kind, times=Timeouts(handshake=10 * TIMEOUT))
    for host in hosts:
        alice.connect(f"tcp://{host}.invalid:{port}")
    ask(alice)
    assert silent.look_ups <= 1


@pytest.mark.parametrize("kind", [TlsReq, TlsDealer])
@pytest.mark.parametrize("at_first", ["served", "refusing", "unknown"])
def test_a_client_follows_a_name_to_its_new_address(
    named, echo, dealer, kind: type[TlsDealer], at_first: str
) -> None:
    port = free_port()
    name = named() if at_first == "unknown" else named("127.0.0.1")
    alice = dealer(f"tcp://{NAME}:{port}", kind=kind)
    if at_first == "served":
        old = echo(at=f"tcp://127.0.0.1:{port}")
        ask(alice)
        old.die()
    until(lambda: name.look_ups > 1)
    new = echo(at=f"tcp://127.0.0.2:{port}")
    name.addresses = ["127.0.0.2"]
    ask(alice)
    assert new.heard


def test_a_name_that_cannot_be_looked_up_is_logged_once(named, dealer, caplog) -> None:
    """A mistyped name would otherwise look like a server that doesn't answer."""
    name = named()
    dealer(f"tcp://{NAME}:{free_port()}")
    until(lambda: name.look_ups > 3)
    assert len([each for each in caplog.records if NAME in each.getMessage()]) == 1


def test_a_router_follows_a_name_to_its_new_address(named, echo, dealer) -> None:
    port, name = free_port(), named("127.0.0.1")
    echo(at=f"tcp://{NAME}:{port}", connects=True)
    for address in ("127.0.0.1", "127.0.0.2"):
        name.addresses = [address]
        with dealer("") as alice:
            alice.bind(f"tcp://{address}:{port}")
            ask(alice)


def test_a_router_leaves_an_address_at_which_only_a_forwarder_is_left(
    named, echo, dealer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer still accepts connections when the peer behind it has gone."""
    monkeypatch.setattr(host_names, "_PROBE_TIMEOUT", 0.2)
    port, name = free_port(), named("127.0.0.1")
    with socket.create_server(("127.0.0.1", port)) as forwarder:
        forwarder.settimeout(TIMEOUT)
        echo(at=f"tcp://{NAME}:{port}", connects=True)
        forwarder.accept()[0].close()
        name.addresses = ["127.0.0.2"]
        alice = dealer("")
        alice.bind(f"tcp://127.0.0.2:{port}")
        ask(alice)


@pytest.mark.parametrize("now", [["127.0.0.2"], []])
def test_a_healthy_session_outlasts_other_answers_of_the_name_server(
    named, echo, dealer, now: list[str]
) -> None:
    end, name = echo(), named("127.0.0.1")
    alice = dealer(end.address.replace("127.0.0.1", NAME))
    ask(alice)
    name.addresses, before = now, name.look_ups
    until(lambda: name.look_ups > before + 1)
    ask(alice)
    assert len({peer for peer, _ in end.heard}) == 1


async def test_an_event_loop_is_woken_by_the_end_of_a_look_up(
    named, echo, certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = echo()
    named("127.0.0.1")
    monkeypatch.setattr(looped.TlsReq, "_tick", lambda _: None)
    async with looped.TlsReq(client(certificates, "alice"), server_name="localhost") as alice:
        alice.connect(end.address.replace("127.0.0.1", NAME))
        await alice.send(b"?")
        assert await asyncio.wait_for(alice.recv(), TIMEOUT) == b"alice?"


def test_an_application_disconnects_by_the_name(named, dealer) -> None:
    named("127.0.0.1")
    address = f"tcp://{NAME}:{free_port()}"
    sock = dealer(address).socket
    sock.disconnect(address)
    with sock.connect(address) as same:
        assert same is sock
    with pytest.raises(zmq.ZMQError):
        sock.disconnect(address)


@pytest.mark.parametrize(
    "address", ["tcp://a.invalid", "tcp://a.invalid:x", "tcp://a b:1", "tcp://*:1", "tcp://grün:1"]
)
def test_a_malformed_standby_is_refused_at_once(dealer, address: str) -> None:
    alice = dealer(f"tcp://127.0.0.1:{free_port()}")
    with pytest.raises(zmq.ZMQError):
        alice.connect(address)


def test_a_source_address_is_kept() -> None:
    endpoint = NamedEndpoint.parse("tcp://eth0:0;bank.invalid:5555")
    assert endpoint is not None
    assert endpoint.at("::1") == "tcp://eth0:0;[::1]:5555"
    assert NamedEndpoint.parse("tcp://eth0:0;[::1]:5555") is None
