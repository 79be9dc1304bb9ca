"""Clients in programs that fork, that go on in other threads, and that end in odd places."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from ciphermq.testing import TemporaryBroker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

Run = Callable[..., str]


@pytest.fixture(scope="module")
def broker() -> Iterator[TemporaryBroker]:
    with TemporaryBroker() as broker:
        broker.identity("bob")
        yield broker


@pytest.fixture
def run(broker: TemporaryBroker) -> Run:
    """Run a program that ends with status 0; what it printed."""

    def run(program: str, *, first: str = "") -> str:
        ended = subprocess.run(
            # Python warns of every fork beside a thread.
            [sys.executable, "-W", "ignore::DeprecationWarning", "-c", first + _PREPARED + program],
            env=os.environ | broker.environment("alice"),
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        assert (ended.returncode, ended.stderr) == (0, ""), ended
        return ended.stdout

    return run


_PREPARED = """
import asyncio, atexit, gc, os, sys, threading, time
import ciphermq
from ciphermq.errors import UsageError

with ciphermq.sync.connect(identity="bob") as bob:
    bob.register_key()
    bob.purge("bob")

def status_of(child):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""


@pytest.mark.long
def test_a_forked_child_leaves_its_parents_connection_alone(run: Run) -> None:
    assert (
        run("""
with ciphermq.sync.connect(identity="alice") as alice, alice.sender("bob") as sender:
    receiver = alice.receiver(timeout=5)
    sender.send("before")
    child = os.fork()
    if not child:
        for use in (lambda: sender.send("x"), receiver.next, alice.status):
            try:
                use()
            except UsageError as error:
                assert "fork" in str(error)
            else:
                os._exit(1)
        with ciphermq.sync.connect(identity="alice") as own:
            own.sender("bob").send("from a connection of its own")
        sys.exit(7)  # through all the blocks
    assert status_of(child) == 7
    sender.send("after")
    print(alice._client.connections)
""")
        == "1\n"
    )


def test_a_fork_inside_an_event_loop_leaves_the_parents_client_working(run: Run) -> None:
    assert (
        run("""
async def main():
    async with ciphermq.connect(identity="alice") as alice:
        sender = alice.sender("bob")
        await sender.send("before")
        child = os.fork()
        if not child:
            try:
                await sender.send("x")
            except UsageError as error:
                assert "fork" in str(error)
                sys.exit(7)
        assert status_of(child) == 7
        await sender.send("after")
        print(alice.connections)

async def main_with_exit():
    try:
        await main()
    except SystemExit as ending:
        # The child has left the client's block. No task can end in a forked child.
        os._exit(ending.code)

asyncio.run(main_with_exit())
""")
        == "1\n"
    )


def test_a_daemon_takes_its_loop_along(run: Run) -> None:
    """Connected first, and then sent to the background: the same loop goes on in the child."""
    assert (
        run("""
loop = asyncio.new_event_loop()

async def connect():
    return await ciphermq.connect(identity="alice")

async def send(client):
    return await client.sender("bob").send("x")

client = loop.run_until_complete(connect())
if os.fork():
    os._exit(0)  # while it lives, its connection wakes the child's loop, too
loop.run_until_complete(send(client))
loop.run_until_complete(client.close())
loop.close()
print("sent")
""")
        == "sent\n"
    )


def test_a_child_does_not_inherit_the_file_lock_of_another_thread(run: Run) -> None:
    """A client's threads lock its identity's files in the background, at any moment."""
    assert (
        run("""
from pathlib import Path
from ciphermq._common import disk

path = Path(os.environ["CIPHERMQ_HOME"]) / "lock"
held, forked = threading.Event(), threading.Event()

def hold():
    with disk.locked(path):
        held.set()
        forked.wait()

threading.Thread(target=hold).start()
held.wait()
child = os.fork()
if not child:
    import signal
    signal.alarm(40)
    with disk.locked(path):
        os._exit(7)
forked.set()
print(status_of(child))
""")
        == "7\n"
    )


def test_a_thread_that_outlives_the_main_thread_can_send(run: Run) -> None:
    assert (
        run("""
alice = ciphermq.sync.connect(identity="alice")

def work():
    threading.main_thread().join()
    time.sleep(0.1)
    with alice:
        alice.sender("bob").send("x")
    asyncio.run(work_in_a_loop())
    print("sent")

async def work_in_a_loop():
    async with ciphermq.connect(identity="alice") as alice:
        await alice.sender("bob").send("y")

threading.Thread(target=work).start()
""")
        == "sent\n"
    )


def test_a_client_can_be_closed_at_interpreter_exit(run: Run) -> None:
    """The clients are closed by `atexit`, by the garbage collector, or never."""
    assert (
        run("""
class Owner:
    def __init__(self):
        self.client = ciphermq.sync.connect(identity="alice")
        self.sender = self.client.sender("bob")

    def __del__(self):
        self.client.close()
        print("closed")

@atexit.register
def last_words():
    client.sender("bob").send("x")
    client.close()
    print("sent")

client = ciphermq.sync.connect(identity="alice")
Owner()
kept = Owner()
kept.kept = kept  # until the interpreter ends
never_closed = Owner()
never_closed.__class__ = type("Careless", (), {})
posted = [never_closed.sender.post("x") for _ in range(100)]
""")
        == "closed\nsent\nclosed\n"
    )


def test_a_client_refuses_calls_from_another_event_loop(run: Run) -> None:
    assert (
        run("""
async def connect():
    client = await ciphermq.connect(identity="alice")
    return client, client.sender("bob"), client.receiver(timeout=5)

client, sender, receiver = asyncio.run(connect())

async def make_a_sender():
    client.sender("bob")

for use in (client.status, lambda: sender.send("x"), receiver.next, make_a_sender):
    async def main():
        await use()
    try:
        asyncio.run(main())
    except UsageError as error:
        assert "event loop" in str(error)
        print("refused")
asyncio.run(client.close())
""")
        == "refused\n" * 4
    )


def test_a_client_imports_no_needless_package(run: Run) -> None:
    """Every import delays the first `connect`."""
    assert (
        run("""
needless = {
    "asyncpg", "httpx", "pkcs11", "prometheus_client", "pydantic", "pygments", "rich", "structlog",
    "typer", "zmq",
}
print(sorted(needless & set(sys.modules)))
""")
        == "[]\n"
    )


def test_the_event_loop_goes_on_while_a_client_is_imported() -> None:
    program = """
import sys, ciphermq
ciphermq.connect(identity="alice")
print(sorted({"cryptography", "msgspec", "ciphermq.client.client"} & set(sys.modules)))
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (ended.stdout, ended.stderr) == ("[]\n", "")


@pytest.mark.long
def test_the_blocking_client_works_under_gevent(run: Run) -> None:
    """Greenlets share clients, and go on while one of them waits."""
    pytest.importorskip("gevent")
    assert (
        run(
            """
import gevent

ticks = []

def tick():
    while True:
        gevent.sleep(0.01)
        ticks.append(time.monotonic())

gevent.spawn(tick)
with ciphermq.sync.connect(identity="bob") as bob, ciphermq.sync.connect(identity="alice") as alice:
    sender = alice.sender("bob")
    gevent.joinall([gevent.spawn(sender.send, str(number)) for number in range(20)])
    seen = []

    def handle(message):
        gevent.sleep(0.2)
        seen.append(message.text)

    began = len(ticks)
    bob.receiver(limit=20, timeout=10).run(handle, concurrency=20)
    print(len(seen), len(ticks) > began + 5)
""",
            first="from gevent import monkey; monkey.patch_all()",
        )
        == "20 True\n"
    )


def test_a_client_that_is_never_closed_ends_with_its_event_loop(run: Run) -> None:
    """Even if the loop goes on for a while after `asyncio.run` has cancelled all tasks."""
    assert (
        run("""
async def end_slowly():
    try:
        await asyncio.sleep(60)
    finally:
        await asyncio.sleep(0.3)

async def main():
    global alice, slow
    alice = await ciphermq.connect(identity="alice")
    slow = asyncio.create_task(end_slowly())
    await alice.sender("bob").send("x")

asyncio.run(main())
print("ended")
""")
        == "ended\n"
    )
