"""Which routing id a client uses at which server, while no session comes about."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import zmq
from ciphermq.zmq.sockets.failover import ServerAddresses


class Client:
    """A socket with the routing id `alice`, and the connections that it has made."""

    def __init__(self, sock: zmq.Socket[bytes], servers: int) -> None:
        self.sock = sock
        sock.linger, sock.routing_id = 0, b"alice"
        self.endpoints = [f"inproc://absent-{number}" for number in range(servers)]
        self.connections: list[tuple[str, bool]] = []
        """Each connection's endpoint, and whether its routing id was the application's."""
        self.servers = ServerAddresses(sock, self.connect)
        for endpoint in self.endpoints:
            self.servers.add(endpoint)
        self.connections.clear()

    def connect(self, endpoint: str) -> None:
        self.connections.append((endpoint, self.sock.routing_id == b"alice"))
        self.sock.connect(endpoint)

    def fail(self, *, is_dead: bool = False, was_answered: bool = False) -> tuple[str, bool]:
        self.servers.rotate(afresh=False, is_dead=is_dead, was_answered=was_answered)
        return self.connections[-1]

    def have_probe_answered(self) -> str:
        for _ in range(len(self.endpoints) + 1):
            self.fail(is_dead=True)
        assert self.servers.is_probing
        self.servers.end_probe()
        return self.connections[-1][0]


@pytest.fixture
def sock() -> Iterator[zmq.Socket[bytes]]:
    with zmq.Context() as context, context.socket(zmq.DEALER) as made:
        yield made


@pytest.mark.parametrize("servers", [1, 2, 3, 4])
@pytest.mark.parametrize("attempts_until_dead", [1, 2, 3, 4])
def test_every_server_is_tried_with_both_ids(sock, servers: int, attempts_until_dead: int) -> None:
    """Any one of the servers may be the only running one, and may hold the id or not."""
    alice = Client(sock, servers)
    for attempt in range(1, 40):
        alice.servers.rotate(
            afresh=False, is_dead=attempt % attempts_until_dead == 0, was_answered=False
        )
    assert set(alice.connections) == {
        (endpoint, is_own) for endpoint in alice.endpoints for is_own in (True, False)
    }


def test_a_client_without_a_routing_id_never_probes(sock) -> None:
    servers = ServerAddresses(sock, sock.connect)
    servers.add("inproc://absent")
    for _ in range(4):
        assert servers.rotate(afresh=False, is_dead=True, was_answered=False)
        assert not servers.is_probing


def test_the_suffix_stays_only_after_the_probed_server_has_ignored_the_own_id(sock) -> None:
    alice = Client(sock, servers=2)
    probed = alice.have_probe_answered()
    assert [alice.fail(), alice.fail()] == [(probed, True)] * 2
    assert alice.fail(is_dead=True) == (probed, False)
    assert not alice.servers.is_probing


def test_a_probed_server_is_left_if_it_answers_and_the_session_still_fails(sock) -> None:
    """A server with a wrong certificate, for example, must not keep the client from a good one."""
    alice = Client(sock, servers=2)
    probed = alice.have_probe_answered()
    assert alice.fail(was_answered=True)[0] != probed
