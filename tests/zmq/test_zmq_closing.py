"""Each way of closing a socket waits for acknowledgements, and logs how many are missing."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import subprocess
import sys
import threading
import time
from functools import partial

import pytest
from zmq_kit import bind, client, met, nobody, quiet, server

import zmq
from ciphermq._common import limits
from ciphermq.errors import ConnectionLost, UsageError, WaitTimeout
from ciphermq.zmq import TlsDealer, TlsReq, TlsRouter
from ciphermq.zmq import asyncio as aio
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.sockets import at_exit
from support.garbage import collect_garbage
from support.waiting import TIMEOUT, scaled, until

pytestmark = pytest.mark.extended

MESSAGES = [b"result %d" % number for number in range(5)]
PEERS = ["healthy", "slow", "restarted", "dead"]
BRIEF = 0.1
PROMPTLY = scaled(20)
"""The most seconds for a close that must not use up its long timeout."""


def logged_counts(text):
    return [int(count) for count in re.findall(r"unacknowledged.*messages=(\d+)", text)]


def crash(sock):
    """Close a socket without a word to its peer."""
    with sock._socket_lock:
        sock.socket.on_close = None
        sock.socket.close(linger=0)


class Service:
    """A router that is in one of the states of `PEERS` when its client closes."""

    def __init__(self, certificates, state):
        self.state = state
        self.address = nobody()
        self.timeout = BRIEF if state in ("slow", "dead") else TIMEOUT
        """A timeout for the close, which must run out only if the peer can't answer."""
        self.expected_log = [] if state == "healthy" else [len(MESSAGES)]
        self.received = []
        self._tls = server(certificates)
        self._reader = threading.Thread(target=self._read)
        self._routers = []
        self._start()

    def _start(self):
        self.router = TlsRouter(self._tls)
        self._routers.append(self.router)
        bind(self.router, self.address)

    def _read(self):
        with contextlib.suppress(UsageError):
            while True:
                self.received.append(self.router.recv()[1])

    def before_the_messages(self):
        """Call this when the client has its session."""
        if self.state == "healthy":
            self._reader.start()
        elif self.state != "slow":
            crash(self.router)

    def after_the_messages(self):
        if self.state == "restarted":
            self._start()

    def check_arrival(self):
        if self.state == "slow":
            self._reader.start()
        if self.state in ("healthy", "slow"):
            until(lambda: self.received == MESSAGES, "the messages have not arrived")

    def close(self):
        for router in self._routers:
            router.close(0)
        if self._reader.ident:
            self._reader.join()


@pytest.fixture(params=PEERS)
def service(request, certificates):
    with contextlib.closing(Service(certificates, request.param)) as made:
        yield made


def raises_if(condition):
    return pytest.raises(ConnectionLost) if condition else contextlib.nullcontext()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("way", ["close", "with", "collected", "destroyed", "signal"])
def test_a_blocking_dealer_waits_and_logs(certificates, service, caplog, way):
    context = zmq.Context()
    dealer = TlsDealer(client(certificates), server_name="localhost", context=context)
    dealer.socket.linger = int(1000 * service.timeout)
    dealer.connect(service.address)
    until(lambda: service.router.peers, "the client is not admitted")
    service.before_the_messages()
    for message in MESSAGES:
        dealer.send(message)
    began = time.monotonic()
    if way == "signal":
        close_by_signal(dealer, service)
    else:
        service.after_the_messages()
    if way == "close":
        dealer.close(service.timeout)
    elif way == "with":
        dealer.close = partial(dealer.close, service.timeout)
        with raises_if(service.state == "restarted"), dealer:
            pass
    elif way == "collected":
        closed = dealer._close_finished
        del dealer
        collect_garbage()
        assert closed.wait(TIMEOUT)
        until(lambda: not at_exit._closer.get().closings, "ZeroMQ's queue is still watched")
    elif way == "destroyed":
        context.destroy()
        dealer.close()
    assert time.monotonic() - began < PROMPTLY
    assert logged_counts(caplog.text) == service.expected_log
    service.check_arrival()
    context.term()


def close_by_signal(dealer, service):
    """Close the socket in a signal handler that interrupts its `recv`."""

    def handler(*_):
        dealer.close(service.timeout)
        service.after_the_messages()

    def interrupt():
        until(lambda: dealer._waiting, "the socket does not wait")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    interrupting = threading.Thread(target=interrupt)
    interrupting.start()
    try:
        with pytest.raises(UsageError, match="closed"):
            dealer.recv()
    finally:
        interrupting.join()
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("way", ["drain and close", "async with", "close"])
async def test_an_asyncio_dealer_waits_and_logs(certificates, service, caplog, monkeypatch, way):
    dealer = aio.TlsDealer(client(certificates), server_name="localhost")
    monkeypatch.setattr(limits, "LINGER", service.timeout)
    dealer.connect(service.address)
    await asyncio.to_thread(until, lambda: service.router.peers, "the client is not admitted")
    service.before_the_messages()
    for message in MESSAGES:
        await dealer.send(message)
    service.after_the_messages()
    async with asyncio.timeout(TIMEOUT / 2):
        if way == "async with":
            with raises_if(service.state == "restarted"):
                async with dealer:
                    pass
        else:
            if way == "drain and close":
                await dealer.drain()
            dealer.close()
    # `close` alone can't wait, so not even a healthy peer has acknowledged anything.
    assert logged_counts(caplog.text) == (
        [len(MESSAGES)] if way == "close" else service.expected_log
    )
    service.check_arrival()


PROGRAM = """
import asyncio, sys, threading, time
from ciphermq._common import limits
from ciphermq.zmq import TlsDealer, client_context, asyncio as aio
address, timeout, certificate, key, authority = sys.argv[1:]
tls = client_context(certificate=certificate, key=key, authority=authority)
limits.LINGER = timeout = float(timeout)
messages = [b"result %d" % number for number in range(5)]

def send():
    dealer = TlsDealer(tls, server_name="localhost")
    dealer.connect(address)
    input()
    for message in messages:
        dealer.send(message)
    print(flush=True)
    input()
    return dealer

async def send_async(sent):
    async with aio.TlsDealer(tls, server_name="localhost") as dealer:
        dealer.connect(address)
        await asyncio.to_thread(input)
        for message in messages:
            await dealer.send(message)
        print(flush=True)
        input()
        sent.set()
"""
ENDINGS = {
    "left open": "dealer = send()",
    "a daemon thread is closing it": """
dealer = send()
threading.Thread(target=dealer.close, args=(timeout,), daemon=True).start()
dealer._closed.wait()
""",
    "a daemon thread's loop is closing it": """
sent = threading.Event()
threading.excepthook = lambda _: None
threading.Thread(target=asyncio.run, args=(send_async(sent),), daemon=True).start()
sent.wait()
""",
}


@pytest.mark.parametrize("ending", ENDINGS.values(), ids=list(ENDINGS))
def test_the_end_of_a_program_waits_and_logs(certificates, service, ending):
    files = [certificates.path("alice", "crt"), certificates.path("alice", "key")]
    files.append(certificates.authority.path / "ca.crt")
    command = [sys.executable, "-c", PROGRAM + ending, service.address, str(service.timeout)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*command, *files], text=True, **pipes) as program:
        until(lambda: service.router.peers, "the client is not admitted")
        service.before_the_messages()
        print(file=program.stdin, flush=True)
        program.stdout.readline()
        service.after_the_messages()
        _, log = program.communicate("\n", timeout=TIMEOUT)
    assert (program.returncode, logged_counts(log)) == (0, service.expected_log), log
    service.check_arrival()


@pytest.mark.parametrize("state", PEERS)
@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
async def test_a_router_waits_and_logs(certificates, dealer, caplog, monkeypatch, kind, state):
    router = (aio.TlsRouter if kind == "asyncio" else TlsRouter)(server(certificates))
    timeout = TIMEOUT if state == "healthy" else BRIEF
    monkeypatch.setattr(limits, "LINGER", timeout)
    router.bind(address := nobody())
    alice = dealer(address)
    await asyncio.to_thread(until, lambda: router.peers, "the client is not admitted")
    (peer,) = router.peers
    for message in MESSAGES:
        sending = router.send(peer, message)
        if kind == "asyncio":
            await sending
    received = []
    reading = threading.Thread(target=lambda: received.extend(alice.recv() for _ in MESSAGES))
    if state == "healthy":
        reading.start()
    elif state != "slow":
        crash(alice)
    if state == "restarted":
        dealer(address)
    if kind == "asyncio":
        async with router:
            pass
    else:
        router.close(timeout)
    assert logged_counts(caplog.text) == ([] if state == "healthy" else [len(MESSAGES)])
    if state == "healthy":
        reading.join(TIMEOUT)
        assert received == MESSAGES


def test_a_close_does_not_wait_for_the_peers_next_tick(certificates, dealer, monkeypatch, caplog):
    monkeypatch.setattr(zmq_limits, "ZMQ_TICK", 2 * TIMEOUT)
    with contextlib.closing(Service(certificates, "healthy")) as service:
        service.before_the_messages()
        alice = dealer(service.address)
        alice.send(b"one")
        alice.close(TIMEOUT)
        assert not logged_counts(caplog.text)


def test_a_req_waits_for_its_answer_unless_it_has_timed_out(certificates, dealer, echo, caplog):
    answered = dealer(echo().address, kind=TlsReq)
    answered.send(b"question")
    answered.close(TIMEOUT)
    assert not logged_counts(caplog.text)
    with TlsRouter(server(certificates)) as router:
        router.bind(address := nobody())
        unanswered = dealer(address, kind=TlsReq)
        unanswered.send(b"question")
        router.recv(timeout=TIMEOUT)
        with pytest.raises(WaitTimeout):
            unanswered.recv(timeout=0)
        began = time.monotonic()
        unanswered.close(TIMEOUT)
        assert time.monotonic() - began < PROMPTLY
        assert logged_counts(caplog.text) == [1]
        until(lambda: not router.sessions, "the router still has the session")


def test_a_session_that_is_ended_in_order_during_a_close_raises_nothing(certificates, caplog):
    def end_the_session():
        until(lambda: alice._machine.awaits_acks, "the client does not close")
        router.end(peer)

    ending = threading.Thread(target=end_the_session)
    with TlsRouter(server(certificates)) as router:
        router.bind(address := nobody())
        with TlsDealer(client(certificates), server_name="localhost") as alice:
            alice.close = partial(alice.close, TIMEOUT)
            alice.connect(address)
            peer = met(router, alice)
            quiet(router, alice)
            alice.send(b"bye")
            until(lambda: router._machine.inbox, "the message has not come")
            ending.start()
        ending.join()
    assert logged_counts(caplog.text) == [1]


def test_a_router_that_closes_acknowledges_no_unread_message(certificates, dealer, caplog):
    with TlsRouter(server(certificates)) as router:
        router.bind(address := nobody())
        alice = dealer(address)
        alice.send(b"unread")
        until(lambda: router._machine.inbox, "the message has not come")
    alice.close(TIMEOUT)
    assert logged_counts(caplog.text) == [1]


def test_a_router_that_closes_logs_what_it_has_read_ahead(certificates, dealer, caplog):
    with TlsRouter(server(certificates)) as router:
        router.bind(address := nobody())
        alice = dealer(address)
        for message in MESSAGES:
            alice.send(message)
        until(lambda: len(router._machine.inbox) == len(MESSAGES), "the messages have not come")
        router.recv()
        alice.close(TIMEOUT)
        assert not caplog.messages
    router.close()
    assert re.findall(r"not received.*messages=(\d+)", caplog.text) == [str(len(MESSAGES) - 1)]


def test_a_close_without_a_timeout_waits_for_the_server(certificates, dealer, caplog):
    alice = dealer(address := nobody())
    alice.send(b"early")
    closing = threading.Thread(target=alice.close, args=(None,), daemon=True)
    closing.start()
    until(alice._closed.is_set, "the close has not begun")
    with TlsRouter(server(certificates)) as router:
        bind(router, address)
        assert router.recv(timeout=TIMEOUT)[1] == b"early"
        closing.join(TIMEOUT)
        assert not closing.is_alive()
    assert logged_counts(caplog.text) == []


def test_the_warning_says_that_the_server_may_have_restarted(certificates, dealer, caplog):
    with TlsRouter(server(certificates)) as first:
        first.bind(address := nobody())
        met(first, alice := dealer(address))
        quiet(first, alice)
        crash(first)
    with TlsRouter(server(certificates)) as second:
        bind(second, address)
        alice.send(b"lost")
        alice.close(TIMEOUT)
    assert "it has restarted" in caplog.text
