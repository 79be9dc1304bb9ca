"""`Context.destroy` in another thread can't close a ZeroMQ socket in the middle of a call."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from zmq_kit import client, met, nobody, server

import zmq
from ciphermq.zmq import TlsDealer, TlsRouter
from ciphermq.zmq import asyncio as looped
from ciphermq.zmq.sockets import at_exit, socket_io
from ciphermq.zmq.sockets.reader import ZmqReader
from support.waiting import TIMEOUT, until, until_async

RAW_CALLS = ["_send", "_recv", "_get"]
"""The functions of pyzmq that bypass the guarded methods of `RawSocket`."""


@pytest.fixture
def calls(monkeypatch):
    """The names of the raw calls that were made, each with whether its thread held the guard."""
    made = set()

    def noting(name, call):
        def note(sock, *arguments):
            made.add((name, sock.guard._is_owned()))
            return call(sock, *arguments)

        return note

    for name in RAW_CALLS:
        monkeypatch.setattr(socket_io, name, noting(name, getattr(socket_io, name)))
    return made


def test_blocking_sockets_hold_the_guard_in_each_call(certificates, calls):
    with (
        TlsRouter(server(certificates)) as router,
        TlsDealer(client(certificates), server_name="localhost") as dealer,
    ):
        router.bind(address := nobody())
        dealer.connect(address)
        met(router, dealer)
    assert calls == {(name, True) for name in RAW_CALLS}


async def test_asyncio_sockets_hold_the_guard_in_each_call(certificates, calls):
    async with (
        asyncio.timeout(TIMEOUT),
        looped.TlsRouter(server(certificates)) as router,
        looped.TlsDealer(client(certificates), server_name="localhost") as dealer,
    ):
        router.bind(address := nobody())
        dealer.connect(address)
        await dealer.send(b"hello")
        await router.recv()
    assert calls == {(name, True) for name in RAW_CALLS}


async def test_the_queues_transport_holds_the_guard_in_each_call(calls):
    with zmq.Context() as context:
        here, there = (socket_io.new_socket(zmq.PAIR, context) for _ in range(2))
        here.bind("inproc://transport")
        there.connect("inproc://transport")
        arrived = []
        with (
            closing(ZmqReader(here, arrived.append)) as sender,
            closing(ZmqReader(there, arrived.append)),
        ):
            sender.send([b"hello"])
            await until_async(lambda: arrived)
    assert calls == {("_send", True), ("_recv", True)}


def test_a_closing_socket_holds_the_guard_while_it_makes_its_monitor(certificates, monkeypatch):
    held = []

    def make_monitor(*arguments):
        held.append(dealer.socket.guard._is_owned())
        return zmq.Socket(*arguments)

    monkeypatch.setattr(at_exit, "zmq", SimpleNamespace(**vars(zmq) | {"Socket": make_monitor}))
    with (
        zmq.Context() as context,
        TlsRouter(server(certificates)) as router,
        TlsDealer(client(certificates), server_name="localhost", context=context) as dealer,
    ):
        router.bind(address := nobody())
        dealer.connect(address)
        met(router, dealer)
        context.destroy()
    assert held == [True]


class WatchedGuard:
    """A socket's guard that notes when a thread has to wait for it."""

    def __init__(self):
        self._lock = threading.RLock()
        self.is_awaited = False

    def __enter__(self):
        if not self._lock.acquire(blocking=False):
            self.is_awaited = True
            self._lock.acquire()

    def __exit__(self, *_):
        self._lock.release()


@pytest.mark.parametrize("name", RAW_CALLS)
async def test_destroy_waits_for_the_event_loops_call(certificates, monkeypatch, name):
    context = zmq.Context()
    destroying = threading.Thread(target=context.destroy, daemon=True)
    call = getattr(socket_io, name)
    closed_in_the_call = []

    def destroy_meanwhile(sock, *arguments):
        if not destroying.ident:
            destroying.start()
            until(lambda: sock.guard.is_awaited or sock.closed, "destroy has reached the socket")
            closed_in_the_call.append(sock.closed)
        return call(sock, *arguments)

    tls = client(certificates)
    with closing(looped.TlsDealer(tls, server_name="localhost", context=context)) as dealer:
        dealer.socket.guard = WatchedGuard()
        dealer.socket.linger = 0
        dealer.connect(nobody())
        monkeypatch.setattr(socket_io, name, destroy_meanwhile)
        with pytest.raises(zmq.ZMQError):
            await asyncio.wait_for(dealer.recv(), TIMEOUT)
    await until_async(lambda: not destroying.is_alive(), "destroy has returned")
    assert closed_in_the_call == [False]


@pytest.mark.parametrize("owner", ["dealer", "transport"])
async def test_destroy_leaves_the_event_loops_descriptor_open(certificates, owner):
    """uvloop would abort the process at its next iteration, so this test awaits nothing."""
    context = zmq.Context()
    if owner == "dealer":
        sock = looped.TlsDealer(client(certificates), server_name="localhost", context=context)
    else:
        sock = ZmqReader(socket_io.new_socket(zmq.DEALER, context), print)
    with closing(sock):
        watched = os.fstat(sock._descriptor)
        context.destroy()
        assert os.path.samestat(os.fstat(sock._descriptor), watched)


FORK_DURING_A_CALL = """
import os, signal, sys, threading, zmq
from ciphermq.zmq.sockets.socket_io import new_socket

sock = new_socket(zmq.DEALER)
holder = threading.Thread(target=sock.guard.acquire)
holder.start()
holder.join()
if os.fork() == 0:
    signal.alarm(int(sys.argv[1]))
    sock.close()
    os._exit(0)
os._exit(os.wait()[1] != 0)
"""


@pytest.mark.extended
def test_a_forked_child_closes_a_socket_whose_guard_was_held():
    """A child closes its copy of a socket when it collects the copy, or destroys the context."""
    command = [sys.executable, "-c", FORK_DURING_A_CALL, str(max(1, int(TIMEOUT / 2)))]
    subprocess.run(command, check=True, timeout=TIMEOUT)
