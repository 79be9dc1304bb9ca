"""A client that begins a new session leaves no former one at the router."""

from __future__ import annotations

import pytest
from test_zmq_machines import Network
from zmq_kit import nobody, server

from ciphermq.errors import ConnectionLost, WaitTimeout
from ciphermq.zmq import TlsReq, TlsRouter
from ciphermq.zmq.protocol.packet import PacketKind, parse
from ciphermq.zmq.protocol.router import SessionLimits
from support.waiting import TIMEOUT, until


def ask(net, question):
    net.dealer.send([question])
    net.settle()
    net.dealer.raise_error()
    peer, parts = net.router.inbox.popleft()
    assert parts == [question]
    return peer


@pytest.mark.parametrize("ended_by", ["the client", "the router"])
def test_a_req_that_times_out_again_and_again_has_one_session(certificates, monkeypatch, ended_by):
    net = Network(certificates, PacketKind.REQUEST)
    net.router._bounds = SessionLimits(per_client=1)
    if ended_by == "the client":
        monkeypatch.setattr(net.router, "_end_former_req_session", lambda *_: None)
    else:  # the RESET is lost
        receive = net.router.receive

        def lose_resets(frames, now):
            if parse(frames).head.kind is not PacketKind.RESET:
                receive(frames, now)

        monkeypatch.setattr(net.router, "receive", lose_resets)
    peers = []
    for number in range(5):
        peers.append(ask(net, b"%d" % number))
        net.dealer.timed_out()
        assert net.router.sessions == 1
    assert [peer for peer, _ in net.ends] == peers[:-1]
    for peer in peers:
        net.router.send(peer, [b"the last" if peer.alive else b"too late"])
    net.settle()
    assert list(net.dealer.inbox) == [[b"the last"]]
    with pytest.raises(ConnectionLost):
        net.router.send(peers[0], [b"a second answer"])


def test_a_req_that_replaces_its_keys_ends_its_former_session_in_order(certificates):
    net = Network(certificates, PacketKind.REQUEST, tls_records=3)
    for _ in range(10):
        net.router.send(ask(net, b"question"), [b"answer"])
        net.settle()
        assert net.dealer.inbox.popleft() == [b"answer"]
    assert net.dealer.sessions > 2
    assert [error for _, error in net.ends] == [None] * (net.dealer.sessions - 1)


def test_a_dealer_that_misses_a_message_ends_its_session_at_the_router(certificates):
    net = Network(certificates)
    peer = ask(net, b"hello")
    for message in (b"lost", b"shows the gap"):
        net.router.send(peer, [message])
        net.collect()
    net.to_dealer.popleft()
    net.settle()
    assert isinstance(net.dealer.error, ConnectionLost)
    assert net.router.sessions == 0


def test_a_req_that_fails_over_ends_its_session_at_the_former_server(certificates, dealer):
    with TlsRouter(server(certificates)) as first, TlsRouter(server(certificates)) as second:
        alice = dealer("", kind=TlsReq)
        alice.socket.linger = int(1000 * TIMEOUT)
        for router in (first, second):
            router.bind(address := nobody())
            alice.connect(address)
        alice.send(b"one")
        until(lambda: first._machine.inbox or second._machine.inbox, "the request has not come")
        (former,) = (router for router in (first, second) if router._machine.inbox)
        peer, _ = former.recv(timeout=TIMEOUT)
        with pytest.raises(WaitTimeout):
            alice.recv(timeout=0)
        alice.send(b"two")
        until(lambda: not peer.alive, "the former server still has the session")
        alice.socket.linger = 0
        alice.close(0)


def test_the_servers_certificate_is_empty_during_a_handshake(certificates):
    net = Network(certificates)
    net.dealer.send([b"hello"])
    net.collect()
    assert (net.dealer.sessions, net.dealer.peer_certificate) == (1, b"")
    net.settle()
    assert net.dealer.peer_certificate.startswith(b"\x30")
