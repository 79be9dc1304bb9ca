"""Clients of several servers, and what a server says too late."""

from __future__ import annotations

import asyncio
import threading

import pytest
from zmq_kit import Clock, anonymous, client, nobody, server

import zmq
from ciphermq.errors import ConnectionLost, UsageError, WaitTimeout
from ciphermq.zmq import Timeouts, TlsDealer, TlsReq, TlsRouter
from ciphermq.zmq import asyncio as looped
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended


@pytest.fixture
def quick_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout doubles with each round, so a slow server is still reached."""
    monkeypatch.setattr("ciphermq.zmq.protocol.dealer._FIRST_HANDSHAKE_TIMEOUT", 0.2)


# --- several servers ------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [TlsReq, TlsDealer])
def test_one_of_two_servers_answers_all(echo, dealer, kind: type[TlsDealer]) -> None:
    first, second = echo(), echo()
    alice = dealer(first.address, kind=kind)
    alice.connect(second.address)
    for number in range(4):
        alice.send(b"%d" % number)
        assert alice.recv(timeout=TIMEOUT) == b"alice%d" % number
    assert (len(first.heard), len(second.heard)) == (4, 0)


@pytest.mark.usefixtures("quick_failover")
@pytest.mark.parametrize("kind", [TlsReq, TlsDealer])
def test_a_client_fails_over_when_the_first_server_is_unavailable(echo, dealer, kind) -> None:
    alice = dealer(nobody(), kind=kind)
    alice.connect(nobody())
    alice.connect(echo().address)
    alice.send(b"anybody?")
    assert alice.recv(timeout=TIMEOUT) == b"aliceanybody?"


@pytest.mark.usefixtures("quick_failover")
async def test_an_asyncio_client_fails_over(echo, certificates: Certificates) -> None:
    end = echo()
    async with looped.TlsReq(client(certificates), server_name="localhost") as alice:
        alice.connect(nobody())
        alice.connect(end.address)
        async with asyncio.timeout(TIMEOUT):
            await alice.send(b"anybody?")
            assert await alice.recv() == b"aliceanybody?"


def test_a_request_that_is_sent_again_goes_to_the_other_server(echo, dealer) -> None:
    first, second = echo(), echo()
    alice = dealer(first.address, kind=TlsReq)
    alice.connect(second.address)
    alice.send(b"one")
    assert alice.recv(timeout=TIMEOUT) == b"aliceone"
    first.die()
    alice.send(b"two")
    with pytest.raises(WaitTimeout):
        alice.recv(timeout=0.1)
    alice.send(b"two")
    assert alice.recv(timeout=TIMEOUT) == b"alicetwo"
    assert len(second.heard) == 1


def test_a_dealer_whose_server_died_goes_on_with_the_other(echo, dealer, clock: Clock) -> None:
    first, second = echo(), echo()
    alice = dealer(first.address, times=Timeouts(keepalive=0.2))
    alice.connect(second.address)
    alice.send(b"one")
    assert alice.recv(timeout=TIMEOUT) == b"aliceone"
    first.die()

    def has_given_up() -> bool:
        clock.now += 0.02
        return alice._machine.error is not None

    until(has_given_up)
    with pytest.raises(ConnectionLost, match="silent"):
        alice.recv(timeout=TIMEOUT)
    alice.send(b"two")
    assert alice.recv(timeout=TIMEOUT) == b"alicetwo"


@pytest.mark.usefixtures("quick_failover")
def test_a_req_without_a_server_times_out(dealer) -> None:
    alice = dealer(nobody(), kind=TlsReq, times=Timeouts(handshake=0.5))
    alice.connect(nobody())
    alice.send(b"anybody?")
    with pytest.raises(WaitTimeout, match="handshake"):
        alice.recv(timeout=TIMEOUT)
    assert alice.sessions > 1


@pytest.mark.parametrize("address", ["nonsense", "tcp://127.0.0.1:port"])
def test_a_malformed_second_address_raises(dealer, address: str) -> None:
    alice = dealer(nobody())
    with pytest.raises(zmq.ZMQError):
        alice.connect(address)


# --- late answers ---------------------------------------------------------------------------------


def test_a_late_answer_is_discarded(certificates: Certificates, dealer) -> None:
    with TlsRouter(server(certificates)) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        alice = dealer(f"tcp://127.0.0.1:{port}", kind=TlsReq)
        alice.send(b"slow")
        slow, _ = router.recv(timeout=TIMEOUT)
        with pytest.raises(WaitTimeout):
            alice.recv(timeout=0)
        alice.send(b"next")
        router.send(slow, b"late")  # while the next one's handshake begins
        router.flush()
        answers: list[bytes] = []
        thread = threading.Thread(target=lambda: answers.append(alice.recv(timeout=TIMEOUT)))
        thread.start()
        peer, question = router.recv(timeout=TIMEOUT)
        router.send(peer, b"answer to " + question)
        router.flush()
        thread.join()
        assert answers == [b"answer to next"]


def test_a_late_bare_answer_is_discarded(certificates: Certificates, dealer) -> None:
    tls = server(certificates, anonymous=True)
    with TlsRouter(tls, bare=True) as router:
        port = router.socket.bind_to_random_port("tcp://127.0.0.1")
        address = f"tcp://127.0.0.1:{port}"
        alice = dealer(address, kind=TlsReq, tls=anonymous(certificates), bare=True)
        alice.send(b"slow")
        slow, _ = router.recv(timeout=TIMEOUT)
        with pytest.raises(WaitTimeout):
            alice.recv(timeout=0)
        # The client's background thread may still use the socket, and could read the answer before
        # the poll sees it. So hold the lock from before the answer is sent.
        with alice._socket_lock:
            router.send(slow, b"late")
            router.flush()
            assert alice.socket.poll(int(TIMEOUT * 1000))
        alice.send(b"next")
        answers: list[bytes] = []
        thread = threading.Thread(target=lambda: answers.append(alice.recv(timeout=TIMEOUT)))
        thread.start()
        peer, question = router.recv(timeout=TIMEOUT)
        router.send(peer, b"answer to " + question)
        router.flush()
        thread.join()
        assert answers == [b"answer to next"]


def test_a_req_that_has_asked_nothing_waits_for_no_answer(echo, dealer) -> None:
    alice = dealer(echo().address, kind=TlsReq)
    for _ in range(2):
        with pytest.raises(UsageError, match="request"):
            alice.recv()
        alice.send(b"question")
        assert alice.recv(timeout=TIMEOUT) == b"alicequestion"


async def test_an_asyncio_req_without_a_request_cannot_receive(certificates: Certificates) -> None:
    alice = looped.TlsReq(client(certificates), server_name="localhost")
    with pytest.raises(UsageError, match="request"):
        await alice.recv()
    alice.close()


def test_options_of_a_req_may_be_set(dealer) -> None:
    alice = dealer(nobody(), kind=TlsReq)
    alice.socket.req_relaxed = True
    alice.socket.setsockopt(zmq.REQ_RELAXED, 1)
    alice.socket.sndhwm = 500
    assert alice.socket.sndhwm == 500
