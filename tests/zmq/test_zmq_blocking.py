"""Blocking ZeroMQ sockets while their application is busy, only sends, or closes them."""

from __future__ import annotations

import contextlib
import gc
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from zmq_kit import client, nobody, server

import zmq
from ciphermq._common import limits
from ciphermq.errors import ConnectionLost, TlsFailed, UsageError, WaitTimeout
from ciphermq.testing.processes import free_port
from ciphermq.zmq import Timeouts, TlsDealer, TlsReq, TlsRouter, client_context
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.session import ZMQ_WINDOW
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, scaled, until

pytestmark = pytest.mark.extended


def bound(router: TlsRouter) -> str:
    return f"tcp://127.0.0.1:{router.socket.bind_to_random_port('tcp://127.0.0.1')}"


@pytest.fixture
def router(certificates: Certificates) -> Iterator[TlsRouter]:
    with TlsRouter(server(certificates)) as made:
        yield made


@pytest.fixture
def dealer(certificates: Certificates) -> Iterator[Callable[..., TlsDealer]]:
    made: list[TlsDealer] = []

    def make(
        address: str, name: str = "alice", kind: type[TlsDealer] = TlsDealer, **options: Any
    ) -> TlsDealer:
        made.append(kind(client(certificates, name), server_name="localhost", **options))
        made[-1].socket.linger = 0
        made[-1].connect(address)
        return made[-1]

    yield make
    for each in made:
        each.close(timeout=0)


class Caller:
    """Calls something in a thread; what it returned or raised."""

    def __init__(self, call: Callable[..., Any], *given: Any, **options: Any) -> None:
        self.result: Any = None
        self.error: Exception | None = None
        self._call = lambda: call(*given, **options)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self.result = self._call()
        except Exception as error:  # noqa: BLE001 - its test looks at it
            self.error = error

    @property
    def busy(self) -> bool:
        return self._thread.is_alive()

    def join(self) -> None:
        self._thread.join(TIMEOUT)
        assert not self.busy, "it still waits"


# --- clients that only send -----------------------------------------------------------------------


@pytest.mark.parametrize("more", [0, 20])
def test_what_waited_when_a_session_ended_goes_in_the_next(router, dealer, more: int) -> None:
    """The waiting messages are sent whether or not further messages follow."""
    alice = dealer(bound(router))
    alice.send(b"hello")
    peer, _ = router.recv(timeout=TIMEOUT)
    # A router with no unread message may acknowledge the start of a large one. The window would
    # then reopen, and the waiting messages would go into the old session. So leave one unread.
    alice.send(b"unread")
    until(lambda: bool(router._machine.inbox), "the router reads nothing")
    while alice._machine.waiting.size < limits.MIB:  # until the window is closed
        alice.send(bytes(limits.MIB // 2))
    waited = len(alice._machine.waiting.messages)
    router.end(peer)

    def heard() -> bool:
        alice.flush()
        return alice._machine.error is not None

    until(heard, "nothing is heard of the end")
    assert len(alice._machine.waiting.messages) == waited
    time.sleep(0.2)  # her thread has seen it too, and that nothing can be sent
    with pytest.raises(ConnectionLost, match="ended"):
        alice.send(b"not sent")
    sent = [b"%d" % number for number in range(more)]
    for message in sent:
        alice.send(message)
        time.sleep(0.005)
    found: list[bytes] = []
    while len(found) < waited + more:
        whose, message = router.recv(timeout=TIMEOUT)
        if whose is not peer:
            found.append(message)
    assert found[waited:] == sent


def test_a_pure_sender_learns_that_its_session_has_ended(router, dealer) -> None:
    alice = dealer(bound(router))
    alice.send(b"hello")
    router.end(router.recv(timeout=TIMEOUT)[0])
    deadline = time.monotonic() + TIMEOUT
    with pytest.raises(ConnectionLost, match="ended"):
        while time.monotonic() < deadline:
            alice.send(b"again")  # far fewer than a window
            time.sleep(0.1)


@pytest.mark.parametrize("size", [1, limits.MIB])
def test_a_pure_sender_retries_a_lost_handshake(
    certificates: Certificates, dealer, size: int
) -> None:
    with zmq.Context.instance().socket(zmq.ROUTER) as silent:
        silent.linger, silent.rcvtimeo = 0, int(TIMEOUT * 1000)
        port = free_port()
        silent.bind(f"tcp://127.0.0.1:{port}")
        alice = dealer(f"tcp://127.0.0.1:{port}", times=Timeouts(handshake=0.3))
        alice.send(bytes(size))
        silent.recv_multipart()
    with TlsRouter(server(certificates)) as router:

        def binds() -> bool:
            with contextlib.suppress(zmq.ZMQError):
                router.bind(f"tcp://127.0.0.1:{port}")
                return True
            return False

        until(binds, "the port is taken")
        assert router.recv(timeout=TIMEOUT)[1] == bytes(size)


def test_a_req_that_has_nothing_to_ask_begins_no_session(dealer) -> None:
    """A new handshake would fail like the last one, and the next request would get its error."""
    req = dealer(nobody(), kind=TlsReq, times=Timeouts(handshake=0.2))
    req.send(b"question")
    with pytest.raises(WaitTimeout, match="handshake"):
        req.recv(timeout=TIMEOUT)
    begun = req.sessions
    time.sleep(2 * limits.RECONNECT_BACKOFF_INITIAL + 4 * zmq_limits.ZMQ_TICK)
    assert req.sessions == begun


# --- servers at work ------------------------------------------------------------------------------


@pytest.mark.parametrize("unread", [0, 1000])
def test_a_busy_server_accepts_new_sessions(router, dealer, unread: int) -> None:
    address = bound(router)
    alice = dealer(address)
    alice.send(b"job")
    assert router.recv(timeout=TIMEOUT)[1] == b"job"
    for number in range(unread):
        alice.send(b"%d" % number)
    alice.flush()
    bob = dealer(address, "bob", TlsReq)
    bob.send(b"hello")
    until(lambda: "bob" in [peer.client for peer in router.peers], "nobody lets bob in")
    # What came meanwhile is received as it came.
    found = [router.recv(timeout=TIMEOUT) for _ in range(unread + 1)]
    assert [message for peer, message in found if peer.client == "alice"] == [
        b"%d" % number for number in range(unread)
    ]
    assert [message for peer, message in found if peer.client == "bob"] == [b"hello"]


def test_a_busy_server_answers_keepalives(router, dealer) -> None:
    alice = dealer(bound(router), times=Timeouts(keepalive=scaled(0.6)))
    alice.send(b"job")
    peer, _ = router.recv(timeout=TIMEOUT)
    with pytest.raises(WaitTimeout):  # and not that the server has been silent
        alice.recv(timeout=scaled(4.0))
    router.send(peer, b"done")
    assert alice.recv(timeout=TIMEOUT) == b"done"
    assert alice.sessions == 1


def test_an_overloaded_server_starves_no_client(router, dealer, monkeypatch) -> None:
    """A client with a full window is still served while other clients always have messages
    ready."""
    monkeypatch.setattr(zmq_limits, "ZMQ_TICK", 0.01)
    address = bound(router)
    alice, bob = dealer(address), dealer(address, "bob")
    bob.send(b"x")
    router.recv(timeout=TIMEOUT)
    count = 3 * ZMQ_WINDOW // limits.MIB
    sending = Caller(lambda: [alice.send(bytes(limits.MIB)) for _ in range(count)])
    left = count
    while left:
        bob.send(b"x")
        bob.flush()
        until(lambda: router._machine.inbox, "nothing is taken in")
        while True:  # receive only the messages that were already read
            peer, _ = router.recv(timeout=TIMEOUT)
            left -= peer.client == "alice"
            if not router._inbox:
                break
    sending.join()
    assert sending.error is None


def test_a_busy_servers_read_ahead_is_bounded(router, dealer, monkeypatch) -> None:
    monkeypatch.setattr(zmq_limits, "ZMQ_INBOX", 10)
    alice = dealer(bound(router))
    alice.send(b"job")
    router.recv(timeout=TIMEOUT)
    for number in range(40):
        alice.send(b"%d" % number)
        alice.flush()
    until(lambda: len(router._machine.inbox) == 10, "nothing is taken in")
    assert [router.recv(timeout=TIMEOUT)[1] for _ in range(40)] == [b"%d" % n for n in range(40)]


# --- closing --------------------------------------------------------------------------------------


def test_exit_raises_an_unreported_error(
    certificates: Certificates, router, tmp_path: Path
) -> None:
    other = Certificates(tmp_path)
    tls = client_context(authority=other.authority.path / "ca.crt")
    serving = Caller(lambda: router.recv(timeout=TIMEOUT))
    with (
        pytest.raises(TlsFailed, match="not issued"),
        TlsDealer(tls, server_name="localhost") as alice,
    ):
        alice.connect(bound(router))
        alice.send(b"important")
        until(lambda: alice._machine.error, "the handshake does not fail")
    router.close()
    serving.join()


def test_the_end_of_a_with_hides_no_other_error(certificates: Certificates, router) -> None:
    address = bound(router)
    with (
        pytest.raises(ZeroDivisionError),
        TlsDealer(client(certificates), server_name="x") as alice,
    ):
        alice.connect(address)
        alice.send(b"important")
        serving = Caller(lambda: router.recv(timeout=TIMEOUT))
        until(lambda: alice._machine.error, "the handshake does not fail")
        raise ZeroDivisionError
    router.close()
    serving.join()


def test_a_close_logs_what_was_not_sent(dealer, caplog) -> None:
    alice = dealer(nobody())
    for _ in range(3):
        alice.send(b"x")
    alice.close(timeout=0)
    assert "messages=3" in caplog.text


def test_a_close_in_order_logs_nothing(router, dealer, caplog) -> None:
    alice = dealer(bound(router))
    alice.send(b"x")
    peer, _ = router.recv(timeout=TIMEOUT)
    router.send(peer, b"y")
    router.flush()
    alice.close(TIMEOUT)
    router.close(TIMEOUT)
    assert "messages=" not in caplog.text


@pytest.mark.parametrize("of", [TlsRouter, TlsDealer, TlsReq])
def test_a_close_ends_the_wait_of_another_thread(certificates: Certificates, dealer, of) -> None:
    sock: TlsRouter | TlsDealer
    if of is TlsRouter:
        sock = TlsRouter(server(certificates))
        bound(sock)
    else:
        sock = dealer(nobody(), kind=of)
        sock.send(b"question")
    waiting = Caller(sock.recv)
    until(lambda: sock._lock.locked(), "it does not wait")
    Caller(sock.close).join()
    waiting.join()
    assert isinstance(waiting.error, UsageError)
    assert "closed" in str(waiting.error)


def test_a_close_ends_a_send_that_waits(dealer, monkeypatch) -> None:
    monkeypatch.setattr(zmq_limits, "MAX_ZMQ_WAITING", 50_000)
    alice = dealer(nobody())
    alice.send(bytes(100_000))
    waiting = Caller(alice.send, b"x")
    until(lambda: alice._lock.locked(), "it does not wait")
    Caller(alice.close, timeout=0.0).join()
    waiting.join()
    assert isinstance(waiting.error, UsageError)


def test_a_send_does_not_wait_until_another_thread_has_received(router, dealer) -> None:
    alice = dealer(bound(router))
    alice.send(b"hello")
    peer, _ = router.recv(timeout=TIMEOUT)
    waiting = Caller(alice.recv, timeout=2 * TIMEOUT)
    until(lambda: alice._lock.locked(), "it does not wait")
    alice.send(b"meanwhile")
    assert router.recv(timeout=TIMEOUT)[1] == b"meanwhile"
    assert waiting.busy
    router.send(peer, b"answer")
    router.flush()
    waiting.join()
    assert waiting.result == b"answer"


def test_each_call_on_a_closed_socket_raises(router, dealer) -> None:
    alice = dealer(bound(router))
    alice.send(b"hello")
    peer, _ = router.recv(timeout=TIMEOUT)
    for _ in range(2):
        router.send(peer, b"unread")
    router.flush()
    assert alice.recv(timeout=TIMEOUT) == b"unread"
    alice.send(b"waits")
    alice.close(timeout=0)
    router.close(timeout=0)
    calls: list[Callable[[], Any]] = [
        lambda: alice.send(b"x"),
        lambda: router.send(peer, b"x"),
        lambda: router.end(peer),
    ]
    for sock in (alice, router):
        calls += [
            lambda sock=sock: sock.recv(timeout=TIMEOUT),
            sock.flush,
            lambda sock=sock: sock.bind("tcp://127.0.0.1:*"),
            lambda sock=sock: sock.connect(nobody()),
        ]
    for call in calls:
        with pytest.raises(UsageError, match="closed"):
            call()


@pytest.mark.parametrize("used", [False, True])
def test_a_socket_nobody_closed_is_collected_with_a_warning(
    certificates: Certificates, used: bool
) -> None:
    alice = TlsDealer(client(certificates), server_name="localhost")
    alice.socket.linger = 0
    alice.connect(nobody())
    if used:
        alice.send(b"what waits for ever")
        assert alice._thread is not None
    thread, sock = alice._thread, alice.socket
    here = [alice]
    del alice

    def collected() -> bool:
        here.clear()
        gc.collect()
        return bool(sock.closed)

    with pytest.warns(ResourceWarning, match=r"unclosed .*TlsDealer"):
        until(collected, "it is still here")
    if thread is not None:
        thread.join(TIMEOUT)
        assert not thread.is_alive()


def test_a_req_whose_answer_was_lost_asks_again(certificates: Certificates) -> None:
    with (
        TlsRouter(server(certificates)) as router,
        TlsReq(client(certificates), server_name="localhost") as alice,
    ):
        alice.connect(f"tcp://127.0.0.1:{router.socket.bind_to_random_port('tcp://127.0.0.1')}")
        asked: list[bytes] = []

        def serve() -> None:
            while not asked or asked[-1] != b"three":
                peer, question = router.recv(timeout=TIMEOUT)
                asked.append(question)
                if question != b"two":
                    router.send(peer, b"answer to " + question)
            router.flush()

        serving = threading.Thread(target=serve)
        serving.start()
        alice.send(b"one")
        assert alice.recv(timeout=TIMEOUT) == b"answer to one"
        alice.send(b"two")
        with pytest.raises(UsageError, match="answer"):
            alice.send(b"three")
        with pytest.raises(WaitTimeout):
            alice.recv(timeout=0.05)
        alice.send(b"three")
        assert alice.recv(timeout=TIMEOUT) == b"answer to three"
        serving.join()


def test_a_timeout_names_a_missing_handshake(
    certificates: Certificates,
) -> None:
    with TlsDealer(client(certificates), server_name="localhost") as alice:
        alice.connect(nobody())
        with pytest.raises(WaitTimeout, match="handshake"):
            alice.recv(timeout=0.05)


def test_a_graceful_close_by_the_server_raises_nothing(certificates: Certificates) -> None:
    with TlsDealer(client(certificates), server_name="localhost") as alice:
        with TlsRouter(server(certificates)) as router:
            port = router.socket.bind_to_random_port("tcp://127.0.0.1")
            alice.connect(f"tcp://127.0.0.1:{port}")
            alice.send(b"question")
            peer, _ = router.recv(timeout=TIMEOUT)
            router.send(peer, b"answer")
            router.flush()
            assert alice.recv(timeout=TIMEOUT) == b"answer"
        until(lambda: alice._machine.error, "the end of the session")
