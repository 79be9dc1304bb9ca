"""A port that is handed out stays free for the process that got it."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from ciphermq.errors import Unfinished
from ciphermq.testing.ports import BLOCK_SIZE, PortPool, ephemeral_range, usable_blocks
from ciphermq.testing.processes import free_port

TAKE = """\
import os, sys
from ciphermq.testing.processes import free_port
first = free_port()
child = os.fork()
ports = [free_port() for _ in range(300)] + [first] * bool(child)
os.write(1, " ".join(map(str, ports)).encode() + b"\\n")
sys.stdin.read()
"""


@pytest.fixture
def pool() -> Iterator[PortPool]:
    with closing(PortPool()) as pool:
        yield pool


@pytest.mark.extended
def test_processes_never_get_the_same_port() -> None:
    """None of them binds its ports. Random choices would collide dozens of times here."""
    command = [sys.executable, "-c", TAKE]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as one,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other,
    ):
        lines = [process.stdout.readline() for process in (one, one, other, other)]
    ports = b" ".join(lines).split()
    assert len(set(ports)) == len(ports) == 2 * 601


def test_a_port_is_not_ephemeral() -> None:
    port = free_port()
    assert port - port % BLOCK_SIZE in usable_blocks(*ephemeral_range())


@pytest.mark.parametrize(("first", "last"), [(32768, 60999), (15000, 64000), (1024, 50001)])
def test_blocks_avoid_any_ephemeral_range(first: int, last: int) -> None:
    ports = {block + n for block in usable_blocks(first, last) for n in range(BLOCK_SIZE)}
    assert ports
    assert ports.isdisjoint(range(first, last + 1))
    assert max(ports) < 2**16


def test_there_are_ports_when_all_are_ephemeral() -> None:
    assert usable_blocks(1024, 65535)


def test_a_port_that_is_bound_but_not_listening_is_skipped(pool: PortPool) -> None:
    taken = pool.take()
    while taken % BLOCK_SIZE == 1:
        taken = pool.take()
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", taken - 1))
        assert pool.take() != taken - 1


def test_a_pool_without_ports_says_so(pool: PortPool) -> None:
    port = pool.take()
    with pytest.raises(Unfinished):
        PortPool([port - port % BLOCK_SIZE]).take()
