"""Bad input over ZeroMQ: the one session ends and says why, the server goes on."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
import tlszmq_example as example
from zmq_kit import client, files, raw

from ciphermq.errors import ConnectionLost, TlsFailed, UsageError
from ciphermq.zmq import SessionLimits, Timeouts, client_context
from ciphermq.zmq.protocol.packet import HEAD_SIZE, PacketHeader, PacketKind
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended


def test_garbage_is_dropped_and_the_router_keeps_serving(echo, dealer) -> None:
    end = echo()
    sock = raw(end)
    sock.send_multipart(
        [b"", PacketHeader(PacketKind.DATA, b"t" * 16).encode(), b"GET / HTTP/1.1\r\n\r\n"]
    )
    assert end.why("plain TCP")
    behind = [[b"junk"], [b"a", b"b"], [b"\xc3" * 34]]
    for junk in ([b"x"], [b"\1"] * 40, [b""], *([b"", *each] for each in behind)):
        sock.send_multipart(junk)
    until(lambda: end.router._machine.dropped >= 6)
    assert end.router._machine.dropped == 6
    sock.close()
    alice = dealer(end.address)
    alice.send(b"x")
    assert alice.recv(timeout=TIMEOUT) == b"alicex"


def test_an_unfinished_handshake_times_out(echo, certificates: Certificates) -> None:
    end = echo(times=Timeouts(handshake=0.3))
    sock = raw(end)
    hello = example.TlsZmq(client(certificates), server_name="localhost")
    hello.update()
    sock.send_multipart(
        [b"", PacketHeader(PacketKind.DATA, b"t" * 16).encode(), hello.get_data()[:100]]
    )
    assert "0.3 s" in end.why("handshake")
    assert end.router.sessions == 0
    sock.close()


def test_a_flood_of_identities_takes_no_memory(echo, dealer, certificates: Certificates) -> None:
    end = echo(bounds=SessionLimits(handshakes=50))
    sock = raw(end)
    hello = example.TlsZmq(client(certificates), server_name="localhost")
    hello.update()
    first = hello.get_data()
    for number in range(2000):
        head = PacketHeader(PacketKind.DATA, number.to_bytes(16, "big")).encode()
        sock.send_multipart([b"%d" % number, b"", head, first[: 50 + number % 50]])
    deadline = time.monotonic() + TIMEOUT
    while end.router._machine.refused < 1950 and time.monotonic() < deadline:
        assert end.router.sessions <= 50
        time.sleep(0.01)
    assert end.router._machine.refused == 1950
    alice = dealer(end.address)
    alice.send(b"x")
    assert alice.recv(timeout=TIMEOUT) == b"alicex"
    sock.close()


def test_the_number_of_sessions_is_bounded(echo, dealer) -> None:
    end = echo(bounds=SessionLimits(sessions=2, per_client=1))
    first = dealer(end.address, "alice")
    first.send(b"x")
    assert first.recv(timeout=TIMEOUT) == b"alicex"
    second = dealer(end.address, "alice")
    second.send(b"x")
    with pytest.raises(ConnectionLost, match=r"alice.* 1 sessions"):
        second.recv(timeout=TIMEOUT)
    bob = dealer(end.address, "bob")
    bob.send(b"x")
    assert bob.recv(timeout=TIMEOUT) == b"bobx"
    carol = dealer(end.address, "carol")
    carol.send(b"x")
    with pytest.raises(ConnectionLost, match="2 sessions"):
        carol.recv(timeout=TIMEOUT)


def test_a_client_whose_certificate_has_expired_is_refused(
    echo, dealer, certificates: Certificates
) -> None:
    end = echo()
    certificates.issue("late", days=(-300, -2))
    late = dealer(end.address, "late")
    late.send(b"x")
    with pytest.raises(TlsFailed, match=r"this side's.*expired"):
        late.recv(timeout=TIMEOUT)
    assert "client's" in end.why("expired")


def test_a_client_of_another_ca_is_refused(echo, dealer, certificates, tmp_path: Path) -> None:
    end = echo()
    others = Certificates(tmp_path)
    others.issue("mallory")
    theirs = files(others, "mallory") | {
        "authority": certificates.authority.path / "ca.crt",
        "revocations": certificates.authority.path / "crl.pem",
    }
    mallory = dealer(end.address, tls=client_context(**theirs))
    mallory.send(b"x")
    with pytest.raises(TlsFailed, match=r"server.*trust"):
        mallory.recv(timeout=TIMEOUT)
    assert "client's" in end.why("not issued")
    foreign = dealer(end.address, tls=client(others, "mallory"))
    foreign.send(b"x")
    with pytest.raises(TlsFailed, match=r"server's.*not issued"):
        foreign.recv(timeout=TIMEOUT)


def test_a_client_without_a_certificate_is_refused(
    echo, dealer, certificates: Certificates
) -> None:
    end = echo()
    authority = files(certificates, "nobody")["authority"]
    nobody = dealer(end.address, tls=client_context(authority=authority))
    nobody.send(b"x")
    with pytest.raises(TlsFailed, match="demands"):
        nobody.recv(timeout=TIMEOUT)
    with pytest.raises(UsageError, match="key together"):
        client_context(authority="ca.crt", key="alice.key")


def test_a_certificate_that_names_no_client_is_refused(
    echo, dealer, certificates: Certificates
) -> None:
    end = echo()
    certificates.issue_nameless("nameless")
    nameless = dealer(end.address, tls=client_context(**files(certificates, "nameless")))
    nameless.send(b"x")
    with pytest.raises(ConnectionLost, match="dropped"):
        nameless.recv(timeout=TIMEOUT)


def test_a_forged_reset_needs_the_token(echo, dealer) -> None:
    end = echo()
    alice = dealer(end.address)
    alice.send(b"x")
    alice.recv(timeout=TIMEOUT)
    forged = PacketHeader(PacketKind.RESET, b"t" * 16).encode()
    assert len(forged) == HEAD_SIZE
    alice._machine.receive([b"", forged, b"go away"], time.monotonic())
    assert alice._machine.dropped == 1
    alice.send(b"y")
    assert alice.recv(timeout=TIMEOUT) == b"alicey"
