"""A broker with a low limit of open files, and more peers than that."""

from __future__ import annotations

import contextlib
import re
import resource
import socket
import sys
import time
from pathlib import Path

import pytest

import ciphermq.sync
from ciphermq.testing.processes import CommandProcess, Place, free_port
from support.queues.deployment import make_deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def with_open_files(soft: int, hard: int) -> Place:
    """Set a command's limits of open files before it starts, because it reads them only once."""
    return Place(enter=("prlimit", f"--nofile={soft}:{hard}"))


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="prlimit is Linux's")
def test_the_journal_goes_on_when_connections_use_up_the_descriptors(tmp_path: Path) -> None:
    deployment = make_deployment(tmp_path, ["alice"], port=free_port())
    words = ("server", "--config", str(deployment.config))
    reserve = {"CIPHERMQ_STORAGE__RESERVE_MB": "1"}
    server = CommandProcess(
        "server",
        words,
        log=tmp_path / "server.out",
        environment=reserve,
        place=with_open_files(100, 300),
    )
    with contextlib.ExitStack() as stack:
        stack.callback(server.kill)
        port = int(server.wait_for(r"ciphermq ready on 127\.0\.0\.1:(\d+)\n")[1])
        assert resource.prlimit(server.pid, resource.RLIMIT_NOFILE) == (300, 300)
        assert re.search(r"\b75 .*server\.max_connections = 10000", server.output)
        alice = stack.enter_context(ciphermq.sync.connect(identity=deployment.load("alice")))
        alice.register_key()
        crowd = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(400)
        ]
        segments = deployment.server_dir / "data" / "journal"
        deadline = time.monotonic() + TIMEOUT
        while len(list(segments.glob("segment-*"))) < 2:
            assert time.monotonic() < deadline
            alice.sender("alice").send_many([bytes(1_000_000)] * 10)
        assert server.running
        assert len(list(Path(f"/proc/{server.pid}/fd").iterdir())) < 300
        for each in crowd:
            each.close()


@pytest.mark.needs("zmq")
@pytest.mark.skipif(sys.platform != "linux", reason="prlimit is Linux's")
def test_silent_peers_at_the_zeromq_port_take_no_clients_descriptors(tmp_path: Path) -> None:
    deployment, port = make_deployment(tmp_path, ["alice"], port=free_port()), free_port()
    settings = {
        "CIPHERMQ_SERVER__ZMQ_ADDRESS": f"127.0.0.1:{port}",
        "CIPHERMQ_SERVER__MAX_CONNECTIONS": "10",
    }
    words = ("server", "--config", str(deployment.config))
    server = CommandProcess(
        "server",
        words,
        log=tmp_path / "server.out",
        environment=settings,
        place=with_open_files(100, 1024),
    )
    with contextlib.ExitStack() as stack:
        stack.callback(server.kill)
        server.wait_for("ciphermq ready on")
        assert resource.prlimit(server.pid, resource.RLIMIT_NOFILE) == (1024, 1024)
        crowd = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(600)
        ]
        alice = stack.enter_context(ciphermq.sync.connect(identity=deployment.load("alice")))
        alice.register_key()
        assert crowd[-1].recv(1) == b"\xff"  # ZeroMQ's greeting: the broker has accepted all
