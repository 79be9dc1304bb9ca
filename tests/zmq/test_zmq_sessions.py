"""How sessions over ZeroMQ end, are replaced and begin again, as certificates do."""

from __future__ import annotations

import contextlib
import threading
import time
from typing import Any

import pytest
from zmq_kit import Clock, client, handshake, has_come, met, quiet, server

from ciphermq.errors import CipherMQError, ConnectionLost, UsageError, WaitTimeout
from ciphermq.zmq import Peer, Timeouts, TlsDealer, TlsRouter
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.protocol.dealer import ZMQ_IDLE
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

# --- ends, and beginning again -------------------------------------------------------------------


def test_a_session_is_replaced_before_its_keys_are_used_up(echo, dealer) -> None:
    end = echo()
    alice = dealer(end.address, times=Timeouts(tls_records=40))
    got: list[bytes] = []
    for number in range(400):
        alice.send(b"%d" % number)
        got.append(alice.recv_multipart(timeout=TIMEOUT)[1])
    assert got == [b"%d" % number for number in range(400)]
    assert alice.sessions >= 5
    assert len({id(peer) for peer, _ in end.heard}) == 1  # for the application nothing has changed
    assert end.ends == []


def test_a_busy_session_is_replaced_and_nothing_is_lost(echo, dealer) -> None:
    end = echo()
    alice = dealer(end.address, times=Timeouts(tls_records=60))
    sent = [[b"%d" % number, bytes(50_000)] for number in range(300)]
    rounds = 0
    while alice.sessions <= 2:  # on a fast machine much goes before the next session is there
        for parts in sent:
            alice.send_multipart(parts)
        assert [alice.recv_multipart(timeout=TIMEOUT)[1:] for _ in sent] == sent
        rounds += 1
        assert rounds < 20


def test_a_client_reports_a_server_restart_and_starts_a_new_session(echo, dealer) -> None:
    end = echo()
    alice = dealer(end.address)
    alice.send(b"one")
    assert alice.recv(timeout=TIMEOUT) == b"aliceone"
    end.die()
    again = echo(at=end.address)
    deadline = time.monotonic() + TIMEOUT
    # A message sent on the broken connection is lost. Only a later one gets the server's reset.
    with pytest.raises(ConnectionLost, match=r"dropped.*unknown"):
        while time.monotonic() < deadline:
            alice.send(b"lost")
            with contextlib.suppress(WaitTimeout):
                alice.recv(timeout=0.2)
    assert again.heard == []
    alice.send(b"two")
    assert alice.recv(timeout=TIMEOUT) == b"alicetwo"
    assert alice.sessions == 2


def test_the_router_sees_a_clients_graceful_close(certificates: Certificates, dealer) -> None:
    ends: list[Any] = []
    with TlsRouter(server(certificates), on_end=lambda *end: ends.append(end)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        alice = dealer(f"tcp://127.0.0.1:{port}")
        alice.socket.linger = int(1000 * TIMEOUT)
        alice.send(b"last words")
        thread = threading.Thread(target=alice.close)  # which waits for the handshake's answer
        peer, parts = handshake(router, alice)
        thread.start()
        assert parts == [b"last words"]
        deadline = time.monotonic() + TIMEOUT
        while not ends and time.monotonic() < deadline:
            with contextlib.suppress(WaitTimeout):
                router.recv(timeout=0.05)
        thread.join()
        assert ends == [(peer, None)]
        assert not peer.alive
        with pytest.raises(ConnectionLost, match="has left"):
            router.send(peer, b"too late")


def test_an_on_end_that_raises_harms_nobody_else(certificates, dealer, caplog) -> None:
    def raises(*_: object) -> None:
        raise RuntimeError("by mistake")

    with TlsRouter(server(certificates), on_end=raises) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        alice = dealer(f"tcp://127.0.0.1:{port}")
        alice.send(b"hello")
        peer, _ = handshake(router, alice)
        router.end(peer)
        assert not peer.alive
        assert "by mistake" in caplog.text


# --- silence -------------------------------------------------------------------------------------


def test_idle_sessions_expire(echo, dealer, clock: Clock) -> None:
    end = echo()
    never_asks = Timeouts(keepalive=10 * ZMQ_IDLE)
    alice = dealer(end.address, times=never_asks)
    alice.send(b"one")
    assert alice.recv(timeout=TIMEOUT) == b"aliceone"
    quiet(end.router, alice)
    clock.now += ZMQ_IDLE
    bob = dealer(end.address, "bob")
    bob.send(b"one")
    assert bob.recv(timeout=TIMEOUT) == b"bobone"
    clock.now += 1
    assert end.why(f"{ZMQ_IDLE + 1:.0f} s")
    assert [peer.client for peer, _ in end.ends] == ["alice"]
    for each, name in ((alice, b"alice"), (bob, b"bob")):
        each.send(b"two")  # alice knows that she has been silent for too long
        assert each.recv(timeout=TIMEOUT) == name + b"two"
    assert (alice.sessions, bob.sessions) == (2, 1)


def test_a_blocked_server_reads_before_it_checks_timeouts(
    certificates: Certificates, dealer, clock: Clock, monkeypatch
) -> None:
    monkeypatch.setattr(limits, "ZMQ_TICK", 2 * TIMEOUT)  # no background checks
    with TlsRouter(server(certificates)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        alice = dealer(f"tcp://127.0.0.1:{port}", times=Timeouts(idle=10 * ZMQ_IDLE))
        alice.send(b"before")
        assert router.recv(timeout=TIMEOUT)[1] == b"before"
        clock.now += ZMQ_IDLE + 1  # the application is busy with other work
        alice.send(b"meanwhile")
        alice.flush()
        has_come(router)
        monkeypatch.setattr(limits, "ZMQ_TICK", 0.0)  # the timeout checks are due
        assert router.recv(timeout=TIMEOUT)[1] == b"meanwhile"
        assert alice.sessions == router.sessions == 1


def test_a_blocked_client_reads_before_it_checks_timeouts(
    certificates: Certificates, dealer, clock: Clock, monkeypatch
) -> None:
    monkeypatch.setattr(limits, "ZMQ_TICK", 2 * TIMEOUT)  # no background checks
    with TlsRouter(server(certificates)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        alice = dealer(f"tcp://127.0.0.1:{port}")
        peer = met(router, alice)
        router.send(peer, b"meanwhile")
        router.flush()
        has_come(alice)
        clock.now += ZMQ_IDLE  # for so long that her session counts as given up
        alice.send(b"back")
        assert alice.recv(timeout=TIMEOUT) == b"meanwhile"
        assert router.recv(timeout=TIMEOUT) == (peer, b"back")


# --- certificates that are renewed and revoked ---------------------------------------------------


def test_a_running_router_disconnects_a_revoked_client(authority: Certificates, dealer) -> None:
    ends: list[tuple[Peer | None, CipherMQError | None]] = []
    with TlsRouter(server(authority), on_end=lambda *end: ends.append(end)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        address = f"tcp://127.0.0.1:{port}"
        bob = dealer(address, tls=client(authority, "bob"))
        mallory = dealer(address, tls=client(authority, "mallory"))
        peers = {}
        for each in (bob, mallory):
            each.send(b"hello")
            each.flush()
            peer, _ = handshake(router, each)
            peers[peer.client] = peer
        assert {peer.client for peer in router.peers} == {"bob", "mallory"}
        authority.revoke_last()
        router.renew(server(authority))
        until(lambda: ends)
        assert [(who.client, "revoked" in str(why)) for who, why in ends] == [("mallory", True)]
        with pytest.raises(ConnectionLost, match="ended"):
            mallory.recv(timeout=TIMEOUT)
        mallory.send(b"again")
        assert _refusal(router, mallory) == "TlsFailed"
        assert router.peers == [peers["bob"]]
        router.send(peers["bob"], b"still here")
        router.flush()
        assert bob.recv(timeout=TIMEOUT) == b"still here"
        with pytest.raises(UsageError, match="server_context"):
            router.renew(client(authority, "bob"))


def test_a_revoked_client_that_keeps_the_inbox_full_is_disconnected(
    authority: Certificates, dealer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq._common.limits.TRUST_POLL", 0.01)
    monkeypatch.setattr(limits, "ZMQ_INBOX", 2)
    with TlsRouter(server(authority)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        mallory = dealer(f"tcp://127.0.0.1:{port}", tls=client(authority, "mallory"))
        mallory.send(b"hello")
        peer, _ = handshake(router, mallory)
        for _ in range(10):
            mallory.send(b"more")
        until(lambda: not router._may_read())
        authority.revoke_last()
        until(lambda: not peer.alive and peer.error is not None)
        assert "revoked" in str(peer.error)


def test_a_client_ends_its_session_with_a_revoked_server(
    authority: Certificates, dealer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq._common.limits.TRUST_POLL", 0.01)
    authority.issue("server", server=True)
    serial = authority.serial
    with TlsRouter(server(authority)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        alice = dealer(f"tcp://127.0.0.1:{port}", tls=client(authority))
        alice.send(b"hello")
        handshake(router, alice)
        authority.renew_crl(serial)
        with pytest.raises(ConnectionLost, match="revoked"):
            alice.recv(timeout=TIMEOUT)
        alice.send(b"a secret")
        assert _refusal(router, alice) == "TlsFailed"


def _refusal(router: TlsRouter, refused: TlsDealer) -> str:
    """Drive the router until `refused` raises, and return the kind of its error."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(WaitTimeout):
            router.recv(timeout=0.01)
        try:
            refused.recv(timeout=0.01)
        except WaitTimeout:
            continue
        except CipherMQError as error:
            return type(error).__name__
    return "none"


def test_a_dealer_takes_a_renewed_certificate(echo, dealer, authority: Certificates) -> None:
    end = echo(server(authority))
    alice = dealer(end.address, tls=client(authority))
    alice.send(b"x")
    assert alice.recv(timeout=TIMEOUT) == b"alicex"
    authority.revoke_last()  # the router has not heard of it
    authority.issue("alice")
    alice.renew(client(authority))
    end.router.end(end.router.peers[0], "the certificate was renewed")
    with pytest.raises(ConnectionLost):
        alice.recv(timeout=TIMEOUT)
    alice.send(b"y")
    assert alice.recv(timeout=TIMEOUT) == b"alicey"
    first, second = (peer.certificate for peer, _ in end.heard)
    assert first != second
    with pytest.raises(UsageError, match="client_context"):
        alice.renew(server(authority))
