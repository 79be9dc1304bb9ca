"""The event loop's sockets where something goes wrong around them: a loop that is held up, a
context that ends, a wait that is given up, a socket that is closed while somebody uses it."""

from __future__ import annotations

import asyncio
import logging
import ssl
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from zmq_kit import nobody

import zmq
from ciphermq._common import limits
from ciphermq.errors import ConnectionLost, TlsFailed, UsageError
from ciphermq.zmq import TlsDealer
from ciphermq.zmq import asyncio as looped
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import ALPN
from ciphermq.zmq.protocol.dealer import ZMQ_IDLE
from ciphermq.zmq.sockets import socket_io
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, scaled, until_async


def server(certificates: Certificates) -> ssl.SSLContext:
    return certificates.server(protocols=(ALPN,))


def client(certificates: Certificates, name: str = "alice") -> ssl.SSLContext:
    return certificates.client(name, protocols=(ALPN,))


@pytest.fixture
def context() -> Iterator[zmq.Context[Any]]:
    made: zmq.Context[Any] = zmq.Context()
    yield made
    made.destroy(linger=0)


@pytest.fixture
def long_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    """The end of an ``async with`` waits as long as it must, however slow this machine is."""
    monkeypatch.setattr(limits, "LINGER", TIMEOUT)


def listening(router: looped.TlsRouter) -> str:
    return f"tcp://127.0.0.1:{router.socket.bind_to_random_port('tcp://127.0.0.1')}"


def to_nobody(dealer: looped.TlsDealer) -> None:
    """Connect the dealer to an address where nothing listens, so that its messages stay queued."""
    dealer.socket.linger = 0
    dealer.connect(nobody())


async def test_a_sender_that_is_too_fast_lets_other_tasks_run(
    certificates: Certificates, context: zmq.Context[Any]
) -> None:
    iterations = 0

    async def count_iterations() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    dealer = looped.TlsDealer(client(certificates), server_name="localhost", context=context)
    to_nobody(dealer)
    other = asyncio.create_task(count_iterations())
    for _ in range(40):  # far too little for `send` to wait for capacity
        await dealer.send(bytes(32 * limits.KIB))
    other.cancel()
    dealer.close()
    assert iterations >= 10


# --- clocks -------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_a_peer_with_unread_messages_does_not_time_out(
    certificates: Certificates, context: zmq.Context[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # More clients than two reads take in, without the 192 threads that this needs by default.
    monkeypatch.setattr(zmq_limits, "ZMQ_TAKE", 8)
    many = 3 * zmq_limits.ZMQ_TAKE
    ahead = 0.0
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + ahead, sleep=time.sleep)
    monkeypatch.setattr(socket_io, "time", clock)
    ended: list[str] = []
    tls = client(certificates)
    async with (
        asyncio.timeout(TIMEOUT),
        looped.TlsRouter(
            server(certificates), context=context, on_end=lambda _, why: ended.append(str(why))
        ) as router,
    ):
        router.bind("inproc://held-up")  # what is sent is there at once
        dealers = [TlsDealer(tls, server_name="localhost", context=context) for _ in range(many)]
        for dealer in dealers:
            dealer.connect("inproc://held-up")
            dealer.send(b"first")
        assert {(await router.recv())[1] for _ in dealers} == {b"first"}
        for dealer in dealers:
            dealer.send(b"second")
            dealer.flush()
        # Block the loop until it has to check its timeouts.
        time.sleep(2 * zmq_limits.ZMQ_TICK)
        ahead = 2 * ZMQ_IDLE
        got = 0
        while got < many and not ended:
            assert (await router.recv())[1] == b"second"
            got += 1
        for dealer in dealers:
            dealer.close(timeout=0)
    assert got == many, ended[:1]


# --- a context that ends ------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["term", "destroy"])
async def test_a_terminated_context_ends_waiting_calls(
    certificates: Certificates, how: str
) -> None:
    faults: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, what: faults.append(what))
    context: zmq.Context[Any] = zmq.Context()
    router = looped.TlsRouter(server(certificates), context=context)
    dealer = looped.TlsDealer(client(certificates), server_name="localhost", context=context)
    dealer.connect(listening(router))
    waiting = [asyncio.create_task(router.recv()), asyncio.create_task(dealer.recv())]
    await until_async(lambda: router.peers)
    thread = threading.Thread(target=getattr(context, how), daemon=True)
    thread.start()
    try:
        async with asyncio.timeout(TIMEOUT):
            for each in waiting:
                with pytest.raises(zmq.ZMQError):
                    await each
        with pytest.raises(zmq.ZMQError):
            await dealer.send(b"x")
        with pytest.raises(zmq.ZMQError):
            await router.recv()
        await until_async(lambda: not thread.is_alive())  # all its sockets are closed
    finally:
        router.close()
        dealer.close()
    assert faults == []


async def test_exit_raises_for_a_terminated_context(
    certificates: Certificates, long_linger: None
) -> None:
    context: zmq.Context[Any] = zmq.Context()
    thread = threading.Thread(target=context.term, daemon=True)
    with pytest.raises(zmq.ContextTerminated):
        async with looped.TlsDealer(
            client(certificates), server_name="localhost", context=context
        ) as dealer:
            to_nobody(dealer)
            await dealer.send(b"x")
            thread.start()
    await until_async(lambda: not thread.is_alive())


# --- the end of an ``async with`` ---------------------------------------------------------------


async def test_exit_raises_an_unreported_error(
    certificates: Certificates, long_linger: None
) -> None:
    async with asyncio.timeout(TIMEOUT), looped.TlsRouter(server(certificates)) as router:
        address = listening(router)
        with pytest.raises(TlsFailed, match="another name"):
            async with looped.TlsDealer(client(certificates), server_name="elsewhere") as dealer:
                dealer.connect(address)
                await dealer.send(b"this can't be sent")
        assert dealer.socket.closed


async def test_the_end_of_a_with_raises_nothing_twice(certificates: Certificates) -> None:
    async with asyncio.timeout(TIMEOUT), looped.TlsRouter(server(certificates)) as router:
        address = listening(router)

        async def lose(dealer: looped.TlsDealer) -> None:
            dealer.connect(address)
            await dealer.send(b"x")
            peer, _ = await router.recv()
            router.end(peer)
            await until_async(lambda: dealer._machine.error is not None)

        with pytest.raises(ConnectionLost, match="ended"):
            async with looped.TlsDealer(client(certificates), server_name="localhost") as dealer:
                await lose(dealer)
        async with looped.TlsDealer(client(certificates), server_name="localhost") as dealer:
            await lose(dealer)
            with pytest.raises(ConnectionLost, match="ended"):
                await dealer.recv()
        async with looped.TlsDealer(client(certificates), server_name="elsewhere") as dealer:
            dealer.connect(address)
            await dealer.send(b"this can't be sent, however often it is tried")
            with pytest.raises(TlsFailed, match="another name"):
                await dealer.recv()
        with pytest.raises(ZeroDivisionError):
            async with looped.TlsDealer(client(certificates), server_name="localhost") as dealer:
                await lose(dealer)
                raise ZeroDivisionError


async def test_close_ends_the_drain_at_exit(
    certificates: Certificates, context: zmq.Context[Any], long_linger: None
) -> None:
    # The drain must end because of the close, and not because a handshake has timed out.
    async with asyncio.timeout(scaled(15)):
        async with looped.TlsDealer(
            client(certificates), server_name="localhost", context=context
        ) as dealer:
            to_nobody(dealer)
            await dealer.send(b"x")
            waiting = asyncio.create_task(dealer.drain())
            await until_async(lambda: dealer._waiters)
            asyncio.get_running_loop().call_later(0.01, dealer.close)
        await waiting


async def test_a_cancelled_exit_closes_the_socket(
    certificates: Certificates, context: zmq.Context[Any], long_linger: None
) -> None:
    made: list[looped.TlsDealer] = []

    async def work() -> None:
        async with looped.TlsDealer(
            client(certificates), server_name="localhost", context=context
        ) as dealer:
            to_nobody(dealer)
            await dealer.send(b"x")
            made.append(dealer)

    working = asyncio.create_task(work())
    await until_async(lambda: made and made[0]._waiters)
    working.cancel()
    with pytest.raises(asyncio.CancelledError):
        await working
    assert made[0].socket.closed


async def test_what_a_close_leaves_unsent_is_in_the_log(
    certificates: Certificates, context: zmq.Context[Any], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    dealer = looped.TlsDealer(client(certificates), server_name="localhost", context=context)
    dealer.close()
    assert caplog.messages == []
    dealer = looped.TlsDealer(client(certificates), server_name="localhost", context=context)
    to_nobody(dealer)
    await dealer.send(b"x")
    dealer.close()
    assert "drain()" in caplog.text


# --- a loop that is not there -------------------------------------------------------------------


def test_without_a_loop_no_socket_is_made(
    certificates: Certificates, context: zmq.Context[Any]
) -> None:
    with pytest.raises(RuntimeError, match="no running event loop") as told:
        looped.TlsRouter(server(certificates), context=context)
    assert not list(context._sockets), told  # the exception would keep a new socket alive


async def test_a_req_whose_answer_was_lost_asks_again(certificates: Certificates) -> None:
    async with (
        asyncio.timeout(TIMEOUT),
        looped.TlsRouter(server(certificates)) as router,
        looped.TlsReq(client(certificates), server_name="localhost") as alice,
    ):
        alice.connect(f"tcp://127.0.0.1:{router.socket.bind_to_random_port('tcp://127.0.0.1')}")
        await alice.send(b"one")
        assert (await router.recv())[1] == b"one"
        with pytest.raises(UsageError, match="answer"):
            await alice.send(b"two")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(alice.recv(), 0.05)
        await alice.send(b"two")
        peer, question = await router.recv()
        await router.send(peer, b"answer to " + question)
        assert await alice.recv() == b"answer to two"
