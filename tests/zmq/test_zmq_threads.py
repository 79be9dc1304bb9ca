"""Blocking sockets that several threads share, and children that were forked with one."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from zmq_kit import client, server

from ciphermq.errors import CipherMQError, UsageError, WaitTimeout
from ciphermq.zmq import TlsDealer, TlsReq, TlsRouter
from ciphermq.zmq import asyncio as looped
from ciphermq.zmq.protocol import limits
from ciphermq.zmq.sockets import background
from ciphermq.zmq.sockets.background import BackgroundSocket
from support.hookless_fork import each_fork
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, scaled, until

pytestmark = pytest.mark.extended


@pytest.fixture
def router(certificates: Certificates) -> Iterator[TlsRouter]:
    with TlsRouter(server(certificates)) as made:
        yield made


def bound(router: TlsRouter) -> str:
    return f"tcp://127.0.0.1:{router.socket.bind_to_random_port('tcp://127.0.0.1')}"


# --- threads --------------------------------------------------------------------------------------


def test_a_sockets_thread_goes_on_after_an_unexpected_error(echo, dealer, monkeypatch, caplog):
    step = BackgroundSocket._run_step
    steps = []

    def fails_once(self):
        if isinstance(self, TlsDealer):
            steps.append(threading.current_thread())
            if len(steps) == 1:
                raise KeyError("a bug")
        return step(self)

    monkeypatch.setattr(BackgroundSocket, "_run_step", fails_once)
    dealer(echo().address).send(b"hello")
    until(lambda: steps and steps.count(steps[0]) > 1)
    assert "a background task failed" in caplog.text


def pool(router: TlsRouter) -> None:
    """One thread receives, others answer."""
    with ThreadPoolExecutor(4) as workers, contextlib.suppress(UsageError):
        while True:
            peer, question = router.recv()
            workers.submit(router.send, peer, question)


def each(router: TlsRouter) -> None:
    """Each thread receives and answers."""

    def serve() -> None:
        with contextlib.suppress(UsageError):
            while True:
                peer, question = router.recv()
                router.send(peer, question)

    threads = [threading.Thread(target=serve) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize("serve", [pool, each])
def test_answers_of_other_threads_do_not_wait(
    router, dealer, monkeypatch, serve: Callable[[TlsRouter], None]
) -> None:
    address = bound(router)
    serving = threading.Thread(target=serve, args=(router,))
    serving.start()
    alice = dealer(address, kind=TlsReq)
    alice.send(b"hello")
    assert alice.recv(timeout=TIMEOUT) == b"hello"
    monkeypatch.setattr(limits, "ZMQ_TICK", 2 * TIMEOUT)  # no background checks
    time.sleep(0.5)  # until all have seen it
    for number in range(20):
        alice.send(b"%d" % number)
        assert alice.recv(timeout=TIMEOUT) == b"%d" % number
    router.close()
    serving.join(TIMEOUT)
    assert not serving.is_alive()


def test_threads_that_only_wait_let_each_other_sleep(router, monkeypatch) -> None:
    cpu_times = []

    def measure(call: Callable[..., object], *arguments: object) -> None:
        # Other tests' threads may be busy in this process. So each thread counts only its own time.
        call(*arguments)
        cpu_times.append(time.thread_time())

    monkeypatch.setattr(background, "_run", partial(measure, background._run))
    bound(router)
    threads = [
        threading.Thread(target=measure, args=(pytest.raises, UsageError, router.recv))
        for _ in range(10)
    ]
    for thread in threads:
        thread.start()
    until(lambda: len(router._waiting) == len(threads), "all threads wait")
    time.sleep(1.0)
    router.close()
    for thread in threads:
        thread.join(TIMEOUT)
        assert not thread.is_alive()
    assert len(cpu_times) == len(threads) + 1
    assert sum(cpu_times) < 0.5


def test_a_thread_that_waits_for_the_lock_times_out(router, monkeypatch) -> None:
    monkeypatch.setattr(limits, "ZMQ_TICK", 2 * TIMEOUT)
    bound(router)
    waiting = threading.Thread(target=pytest.raises, args=(UsageError, router.recv))
    waiting.start()
    began = time.monotonic()
    with pytest.raises(WaitTimeout):
        router.recv(timeout=0.1)
    assert time.monotonic() - began < scaled(20)
    router.close()
    waiting.join(TIMEOUT)
    assert not waiting.is_alive()


@pytest.mark.parametrize("waits", [True, False])
def test_a_signal_may_close_a_socket(router, waits: bool) -> None:
    def interrupt() -> None:
        until(lambda: router._waiting, "the socket waits")
        os.kill(os.getpid(), signal.SIGUSR1)

    bound(router)
    interrupting = threading.Thread(target=interrupt)
    before = signal.signal(signal.SIGUSR1, lambda *_: router.close())
    try:
        if waits:
            interrupting.start()
        else:
            signal.raise_signal(signal.SIGUSR1)
        with pytest.raises(UsageError, match="closed"):
            router.recv(timeout=TIMEOUT)
    finally:
        if waits:
            interrupting.join()
        signal.signal(signal.SIGUSR1, before)
    assert router.socket.closed


# --- forks ----------------------------------------------------------------------------------------


def in_child(work: Callable[[], object], fork: Callable[[], int]) -> str:
    """What `work` raises, or returns, in a child that is forked."""
    reader, writer = os.pipe()
    if (child := fork()) == 0:
        try:
            said = repr(work())
        except CipherMQError as error:
            said = f"{type(error).__name__}: {error}"
        except BaseException as error:  # noqa: BLE001 - the child must not go on as a test
            said = f"another error: {error!r}"
        os.write(writer, said.encode())
        os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as found:
        text = found.read().decode()
    os.waitpid(child, 0)
    return text


@pytest.mark.forks
@each_fork
@pytest.mark.parametrize("kind", [TlsDealer, TlsReq])
def test_a_forked_child_cannot_use_its_parents_client(
    fork, echo, dealer, kind: type[TlsDealer]
) -> None:
    alice = dealer(echo().address, kind=kind)
    alice.send(b"one")
    assert alice.recv(timeout=TIMEOUT) == b"aliceone"
    for call in (lambda: alice.send(b"x"), alice.recv, alice.flush):
        said = in_child(call, fork)
        assert said.startswith("UsageError")
        assert str(os.getpid()) in said
    assert in_child(alice.close, fork) == "None"
    alice.send(b"two")  # its parent's session has noticed nothing
    assert alice.recv(timeout=TIMEOUT) == b"alicetwo"
    assert alice.sessions == 1


@pytest.mark.forks
@each_fork
def test_a_forked_child_cannot_use_its_parents_server(fork, router, dealer) -> None:
    alice = dealer(bound(router))
    alice.send(b"one")
    peer, _ = router.recv(timeout=TIMEOUT)
    waiting = threading.Thread(target=router.recv)  # has the lock when the child is forked
    waiting.start()
    while not router._lock.locked():
        time.sleep(0.01)
    for call in (lambda: router.send(peer, b"x"), router.recv, lambda: router.end(peer)):
        assert re.match(f"UsageError.*{os.getpid()}", in_child(call, fork))
    assert in_child(router.close, fork) == "None"
    alice.send(b"two")
    waiting.join(TIMEOUT)
    router.send(peer, b"answer")
    assert alice.recv(timeout=TIMEOUT) == b"answer"


@pytest.mark.forks
@each_fork
def test_a_child_makes_sockets_of_its_own(fork, echo, dealer, certificates: Certificates) -> None:
    end = echo()
    dealer(end.address).send(b"parent")

    def ask() -> bytes:
        with TlsReq(client(certificates), server_name="localhost") as alice:
            alice.connect(end.address)
            alice.send(b"child")
            return alice.recv(timeout=TIMEOUT)

    assert in_child(ask, fork) == repr(b"alicechild")


@pytest.mark.forks
@each_fork
async def test_a_forked_child_cannot_use_its_parents_asyncio_socket(
    fork,
    certificates: Certificates,
) -> None:
    alice = looped.TlsDealer(client(certificates), server_name="localhost")

    def call() -> None:
        with contextlib.suppress(StopIteration):
            alice.recv().send(None)

    assert re.match(f"UsageError.*{os.getpid()}", in_child(call, fork))
    assert in_child(alice.close, fork) == "None"
    alice.close()
