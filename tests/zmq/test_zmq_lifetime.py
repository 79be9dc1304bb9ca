"""A socket works from `bind` or `connect` until its program has ended."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from zmq_kit import client, met, nobody, server

import zmq
from ciphermq.errors import TlsFailed
from ciphermq.testing.processes import free_port
from ciphermq.zmq import TlsDealer, TlsReq, TlsRouter
from ciphermq.zmq import asyncio as aio
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended


def has_ipv6():
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as listener:
        listener.bind(("::1", 0))
        return True
    return False


ipv6 = pytest.mark.skipif(not has_ipv6(), reason="needs IPv6 on the loopback")


@pytest.mark.parametrize("host", ["127.0.0.1", pytest.param("[::1]", marks=ipv6)])
@pytest.mark.parametrize("router_binds", [True, False])
@pytest.mark.parametrize("raw", [False, True], ids=["own methods", "ZeroMQ's methods"])
def test_sockets_meet_before_any_other_call(certificates, host, router_binds, raw):
    with (
        TlsRouter(server(certificates)) as router,
        TlsDealer(client(certificates), server_name="localhost") as dealer,
    ):
        binds, connects = (router, dealer) if router_binds else (dealer, router)
        if raw:
            port = binds.socket.bind_to_random_port(f"tcp://{host}")
            connects.socket.connect(f"tcp://{host}:{port}")
        else:
            binds.bind(address := f"tcp://{host}:{free_port()}")
            connects.connect(address)
        until(lambda: router.peers, "the client is not admitted")
        router.send(router.peers[0], b"the server speaks first")
        assert dealer.recv(timeout=TIMEOUT) == b"the server speaks first"
        dealer.send(b"kept")
        dealer.socket.linger = LONG_LINGER
        dealer.close(0)
        until(lambda: not router.peers, "the client has not left")
        assert router.recv(timeout=0)[1] == b"kept"


@pytest.mark.parametrize("host", ["127.0.0.1", pytest.param("[::1]", marks=ipv6)])
async def test_asyncio_sockets_meet_before_any_other_call(certificates, host):
    async with (
        aio.TlsRouter(server(certificates)) as router,
        aio.TlsDealer(client(certificates), server_name="localhost") as dealer,
    ):
        router.bind(address := f"tcp://{host}:{free_port()}")
        dealer.connect(address)
        async with asyncio.timeout(TIMEOUT):
            while not router.peers:
                await asyncio.sleep(0.01)


@ipv6
@pytest.mark.parametrize(("dead", "alive"), [("[::1]", "localhost"), ("127.0.0.1", "[::1]")])
def test_a_req_fails_over_between_ipv6_and_ipv4(certificates, dead, alive):
    with (
        TlsRouter(server(certificates)) as router,
        TlsReq(client(certificates), server_name="localhost") as request,
    ):
        port = router.socket.bind_to_random_port(f"tcp://{alive.replace('localhost', '127.0.0.1')}")
        request.connect(f"tcp://{dead}:{free_port()}")
        request.connect(f"tcp://{alive}:{port}")
        request.send(b"question")
        assert router.recv(timeout=TIMEOUT)[1] == b"question"


def test_a_session_that_ends_before_the_first_call_is_no_error(certificates):
    with (
        TlsRouter(server(certificates)) as router,
        TlsDealer(client(certificates), server_name="localhost") as dealer,
    ):
        router.bind(address := nobody())
        dealer.connect(address)
        until(lambda: router.peers, "the client is not admitted")
        router.end(first := router.peers[0])
        until(lambda: [peer for peer in router.peers if peer is not first], "it did not return")
        dealer.send(b"hello")
        assert router.recv(timeout=TIMEOUT)[1] == b"hello"


def test_a_refusal_before_the_first_call_is_raised_by_that_call(certificates):
    ended = []
    with (
        TlsRouter(server(certificates), on_end=lambda _, error: ended.append(error)) as router,
        TlsDealer(client(certificates), server_name="another") as dealer,
    ):
        router.bind(address := nobody())
        dealer.connect(address)
        until(lambda: ended, "there was no handshake")
        with pytest.raises(TlsFailed):
            dealer.recv(timeout=TIMEOUT)


def can_listen(port):
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


@pytest.mark.parametrize("side", ["router", "dealer"])
def test_a_close_that_runs_out_of_time_does_not_block_later_closes(certificates, side):
    """One thread of ZeroMQ releases all closed sockets of a context, and with them their ports."""
    with zmq.Context() as context:
        for _ in range(5):
            with (
                TlsRouter(server(certificates), context=context) as router,
                TlsDealer(client(certificates), server_name="localhost", context=context) as dealer,
            ):
                router.bind(address := f"tcp://127.0.0.1:{(port := free_port())}")
                dealer.connect(address)
                met(router, dealer)
                dealer.send(b"never received")
                (router if side == "router" else dealer).socket.close(linger=0)
                dealer.close(0)
                router.close(0)
            until(partial(can_listen, port), "the closed router's port is free")


# --- the end of the program ----------------------------------------------------------------------

COUNT, SIZE = 100, 40_000
LONG_LINGER = int(2000 * TIMEOUT)
"""A LINGER in milliseconds that outlasts the wait for a program or a thread."""
BEGINNING = f"""
import asyncio, atexit, sys, threading, zmq
last_words = []
atexit.register(lambda: [each() for each in last_words])
from ciphermq.zmq import TlsDealer, client_context, asyncio as aio
address, certificate, key, authority = sys.argv[1:]
tls = client_context(certificate=certificate, key=key, authority=authority)
own = zmq.Context.instance().socket(zmq.PUSH)  # of the application, and never closed
messages = [bytes({SIZE})] * {COUNT}
"""
BLOCKING = """
dealer = TlsDealer(tls, server_name="localhost")
dealer.socket.linger = LINGER
dealer.connect(address)
for message in messages:
    dealer.send(message)
"""
ASYNCIO = """
async def main():
    dealer = aio.TlsDealer(tls, server_name="localhost")
    dealer.socket.linger = LINGER
    dealer.connect(address)
    for message in messages:
        await dealer.send(message)
    return dealer
dealer = asyncio.run(main())
"""
DROPPED_BY_A_DAEMON = """
closed = dealer._closed
drop = lambda: (threading.main_thread().join(), globals().pop("dealer"))
threading.Thread(target=drop, daemon=True).start()
threading.Thread(target=closed.wait).start()
"""


def in_child(program):
    return (
        "import multiprocessing\ndef child():\n"
        + textwrap.indent(program, "    ")
        + "\nprocess = multiprocessing.get_context('fork').Process(target=child)"
        + "\nprocess.start(); process.join()"
    )


def in_context(program):
    return "context = zmq.Context()" + program.replace("(tls,", "(tls, context=context,")


PROGRAMS = {
    "blocking": BLOCKING,
    "a daemon thread receives": BLOCKING
    + "threading.Thread(target=dealer.recv, daemon=True).start()",
    "a function's own": "def main():" + BLOCKING.replace("\n", "\n    ") + "\nmain()\ndealer = 0",
    "an earlier exit handler sends": BLOCKING.replace("in messages", "in messages[1:]")
    + "last_words.append(lambda: dealer.send(messages[0]))",
    "asyncio, collected": ASYNCIO + "dealer = 0; import gc; gc.collect()",
    "asyncio": ASYNCIO,
    "a child's global": in_child("global dealer" + BLOCKING),
    "a child's own": in_child(BLOCKING),
    "a child's asyncio": in_child(ASYNCIO),
    "a child's thread outlives its function": in_child(
        BLOCKING.replace("in messages", "in messages[1:]")
        + "last = lambda: (threading.main_thread().join(), dealer.send(messages[0]))\n"
        + "threading.Thread(target=last).start()"
    ),
    "a daemon thread drops it as a child ends": in_child(
        "global dealer" + BLOCKING + DROPPED_BY_A_DAEMON
    ),
    "destroyed": in_context(BLOCKING) + "context.destroy()",
    "collected, destroyed": in_context(BLOCKING) + "del dealer; context.destroy()",
    "asyncio, destroyed": in_context(ASYNCIO) + "context.destroy()",
}


def run_to_its_end(program, certificates, address, linger):
    """What the program prints."""
    files = [certificates.path("alice", "crt"), certificates.path("alice", "key")]
    files.append(certificates.authority.path / "ca.crt")
    text = BEGINNING + program.replace("LINGER", str(linger))
    done = subprocess.run(
        [sys.executable, "-c", text, address, *files],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=True,
    )
    return done.stderr


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=list(PROGRAMS))
def test_a_program_that_ends_without_close_sends_its_messages(certificates, program):
    with TlsRouter(server(certificates)) as router:
        router.bind(address := nobody())
        with ThreadPoolExecutor() as pool:
            said = pool.submit(run_to_its_end, program, certificates, address, LONG_LINGER)
            assert [len(router.recv(timeout=TIMEOUT)[1]) for _ in range(COUNT)] == [SIZE] * COUNT
        assert said.result() == ""


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=list(PROGRAMS))
def test_a_program_logs_how_many_messages_it_drops(certificates, program):
    (line,) = run_to_its_end(program, certificates, nobody(), 50).splitlines()
    assert f"messages={COUNT}" in line


@pytest.mark.parametrize("end", ["", "; context.term()"])
def test_a_child_waits_for_the_queue_of_a_closed_socket(certificates, end):
    program = BLOCKING.replace("in messages", "in [bytes(500_000)]")
    program += "while dealer._end.pending():\n    dealer.flush()\ndealer.close(0)" + end
    program = "\n" + in_context(program) if end else program
    program = in_child(program) + "\nfor _ in range(9):"
    program += "\n    (process := type(process)(target=child)).start(); process.join()"
    with TlsRouter(server(certificates)) as router:
        router.bind(address := nobody())
        said = run_to_its_end(program, certificates, address, LONG_LINGER)
        assert said.count("messages=1 ") == 10
        assert [len(router.recv(timeout=TIMEOUT)[1]) for _ in range(10)] == [500_000] * 10


@pytest.mark.parametrize("program", [BLOCKING, ASYNCIO], ids=["blocking", "asyncio"])
def test_a_terminated_context_ends_a_dropped_socket_and_is_named(certificates, program):
    program = "import gc; gc.disable()\n" + in_context(program) + "del dealer; context.term()"
    (line,) = run_to_its_end(program, certificates, nobody(), 500).splitlines()
    assert f"messages={COUNT}" in line
    assert "context was ended first" in line


def test_dropped_sockets_share_one_thread(certificates):
    program = """
import os, time
for _ in range(20):
    dealer = TlsDealer(tls, server_name="localhost")
    dealer.socket.linger = LINGER
    dealer.connect(address)
    dealer.send(b"job")
del dealer
# On a slow machine, the sockets also look their address up, in a pool that the process keeps.
while sum(each.name != "ciphermq work" for each in threading.enumerate()) > 2:
    time.sleep(0.01)
os._exit(0)
"""
    assert run_to_its_end(program, certificates, nobody(), LONG_LINGER) == ""


def test_the_warning_says_that_no_server_answered(certificates):
    assert "no server answered" in run_to_its_end(BLOCKING, certificates, nobody(), 50)


def test_an_asyncio_socket_needs_a_coroutine(certificates):
    with pytest.raises(RuntimeError, match="inside a coroutine"):
        aio.TlsDealer(client(certificates), server_name="localhost")


def test_messages_that_stay_in_zeromqs_queue_are_logged_too(certificates):
    program = """
dealer = TlsDealer(tls, server_name="localhost")
dealer.connect(address)
dealer.send(b"hello")
dealer.recv()
dealer.socket.disconnect(address)
dealer.socket.connect(address.replace("127.0.0.1", "127.0.0.2"))  # where nobody listens
dealer.socket.linger = LINGER
for _ in range(50):
    dealer.send(b"job")
"""
    with TlsRouter(server(certificates)) as router, ThreadPoolExecutor() as pool:
        router.bind(address := nobody())
        said = pool.submit(run_to_its_end, program, certificates, address, 200)
        peer, _ = router.recv(timeout=TIMEOUT)
        router.send(peer, b"welcome")
        assert re.search(r"messages=5[01]\b", said.result())


def test_an_unused_dealer_does_not_hold_up_its_context(certificates):
    context = zmq.Context()
    with TlsDealer(client(certificates), server_name="localhost", context=context) as dealer:
        dealer.socket.linger = LONG_LINGER
        dealer.connect(nobody())
        until(lambda: dealer.sessions, "no handshake has begun")
    ending = threading.Thread(target=context.term, daemon=True)
    ending.start()
    ending.join(TIMEOUT)
    assert not ending.is_alive()
