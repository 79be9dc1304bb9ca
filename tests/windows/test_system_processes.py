"""Children can be stopped and killed on Windows, and Ctrl-C reaches a program that waits."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from ciphermq._common import disk, system
from ciphermq._common.system.windows import processes
from ciphermq.http.server import HttpServer, Request, Response
from ciphermq.testing.processes import free_port
from support.machine.consoles import OWN_CONSOLE, ask_to_stop
from support.waiting import TIMEOUT, scaled

WAITS_FOR_SIGTERM = """
import asyncio, signal
from ciphermq._common import system

async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    print("ready", flush=True)
    await stop.wait()
    print("stopped")

asyncio.run(main(), loop_factory=system.new_loop)
"""

HOLDS_A_LOCK = """
import os, pathlib, sys, time
from ciphermq._common import disk
disk.claim(pathlib.Path(sys.argv[1]))
print(os.getpid(), flush=True)
time.sleep(200)
"""

STARTS_A_GROUP = """
import subprocess, sys
from ciphermq._common import system
child = subprocess.Popen([sys.executable, "-c", *sys.argv[1:]], stdout=1, **system.own_group())
system.ProcessGroup(child.pid)
sys.stdin.read()
"""

WAITS_IN_THE_BLOCKING_CLIENT = """
import asyncio
from ciphermq.client.sync.loop import running_loop

async def forever():
    await asyncio.sleep(0.2)
    print("ready", flush=True)
    await asyncio.Event().wait()

try:
    running_loop().run(forever())
except KeyboardInterrupt:
    print("interrupted")
"""


@contextmanager
def grouped(*words: object) -> Iterator[tuple[subprocess.Popen[str], system.ProcessGroup]]:
    command = [sys.executable, "-c", *map(str, words)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, **system.own_group()
    ) as child:
        group = system.ProcessGroup(child.pid)
        try:
            yield child, group
        finally:
            group.kill()


def test_a_child_gets_sigterm_while_its_loop_is_idle() -> None:
    with grouped(WAITS_FOR_SIGTERM) as (child, group):
        assert child.stdout.readline() == "ready\n"
        group.terminate_leader()
        assert child.stdout.read() == "stopped\n"
        assert child.wait() == 0


def test_a_child_gets_a_sigterm_that_was_sent_during_its_start(tmp_path: Path) -> None:
    with grouped(HOLDS_A_LOCK, tmp_path / "lock") as (child, group):
        group.terminate_leader()
        assert child.wait(TIMEOUT) != 0


def test_a_killed_childs_lock_is_free_at_once(tmp_path: Path) -> None:
    with grouped(HOLDS_A_LOCK, tmp_path / "lock") as (child, group):
        pid = int(child.stdout.readline())
        assert system.process_exists(pid)
        with pytest.raises(BlockingIOError):
            disk.claim(tmp_path / "lock")
        group.kill_leader()
        os.close(disk.claim(tmp_path / "lock"))
        assert not system.process_exists(pid)


def test_a_child_ends_with_its_parent(tmp_path: Path) -> None:
    command = [sys.executable, "-c", STARTS_A_GROUP, HOLDS_A_LOCK, tmp_path / "lock"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert int(parent.stdout.readline())
        parent.kill()
        # The child has the pipe open until it ends, which it does by itself after 200 seconds.
        assert parent.communicate(timeout=scaled(60))[0] == b""


def test_ctrl_c_interrupts_a_call_of_the_blocking_client() -> None:
    command = [sys.executable, "-c", WAITS_IN_THE_BLOCKING_CLIENT]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **OWN_CONSOLE) as child:
        try:
            assert child.stdout.readline() == "ready\n"
            ask_to_stop(child)
            assert child.communicate(timeout=TIMEOUT)[0] == "interrupted\n"
        finally:
            child.kill()


def test_nobody_is_asked_through_the_null_device() -> None:
    with Path("NUL").open("rb") as null:
        assert null.isatty()
        assert not system.is_terminal(null)


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, asyncio.ProactorEventLoop])
def test_both_loops_report_a_refused_connection_alike(new_loop: type) -> None:
    with socket.socket() as sock:
        sock.setblocking(False)
        connecting = system.connect_socket(sock, ("127.0.0.1", free_port()))
        with pytest.raises(ConnectionRefusedError) as raised:
            asyncio.run(connecting, loop_factory=new_loop)
    assert raised.value.errno == errno.ECONNREFUSED


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, asyncio.ProactorEventLoop])
def test_a_socket_can_be_written_while_its_loop_is_blocked_after_a_write(new_loop: type) -> None:
    ours, theirs = socket.socketpair()

    async def write_twice() -> None:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(asyncio.Protocol, sock=ours)
        transport.write(b"first")
        assert theirs.recv(100) == b"first"
        copy = system.SocketCopy(transport)
        assert system.socket_identity(copy.number) == system.socket_identity(ours.fileno())
        assert copy.can_write()
        copy.write(b"second")
        assert theirs.recv(100) == b"second"
        while not transport.get_write_buffer_size() > 2**22:
            transport.write(bytes(2**20))
        assert not copy.can_write()
        copy.close()
        transport.abort()

    with theirs:
        asyncio.run(write_twice(), loop_factory=new_loop)


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, asyncio.ProactorEventLoop])
def test_health_checks_are_served_on_an_applications_loop(new_loop: type) -> None:
    async def answer(request: Request) -> Response:
        return Response(request.path.encode())

    async def ask() -> bytes:
        server = HttpServer("127.0.0.1", 0, answer)
        await server.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")
        try:
            return await reader.read()
        finally:
            writer.close()
            await server.close()

    assert asyncio.run(ask(), loop_factory=new_loop).endswith(b"\r\n\r\n/health/live")


def test_the_group_of_a_child_that_ends_by_itself_leaks_no_handle() -> None:
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", ""], **system.own_group()) as child:
        group = system.ProcessGroup(child.pid)
    while processes._active_processes(group._job):
        time.sleep(0.01)
    handles = (group._job, group._stop, group._process)
    del group
    for handle in handles:
        with pytest.raises(OSError, match="WinError 6"):
            os.get_handle_inheritable(handle)


def test_a_write_that_a_proactor_loop_has_not_counted_yet_blocks_no_keepalive() -> None:
    ours, theirs = socket.socketpair()

    async def ask() -> bool:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(asyncio.Protocol, sock=ours)
        transport.write(b"first")
        assert theirs.recv(100) == b"first"
        # This is the state between the loop's poll and the write's callback.
        transport._write_fut, transport._pending_write = loop.create_future(), 5
        transport._write_fut.set_result(5)
        with closing(system.SocketCopy(transport)) as copy:
            can_write = copy.can_write()
        transport.abort()
        return can_write

    with theirs:
        assert asyncio.run(ask(), loop_factory=asyncio.ProactorEventLoop)
