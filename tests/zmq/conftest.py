"""Sockets of TLS over ZeroMQ, on either event loop."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import uvloop
from zmq_kit import Clock, Echo, client
from zmq_kit import server as server_tls

from ciphermq.zmq import TlsDealer
from ciphermq.zmq.sockets import socket_io
from support.security.certificates import Certificates
from support.waiting import until


def pytest_asyncio_loop_factories() -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Servers run on uvloop; the client's synchronous face and its users may be on asyncio's."""
    return {"uvloop": uvloop.new_event_loop, "asyncio": asyncio.new_event_loop}


@pytest.fixture(autouse=True)
def ended_threads() -> Iterator[None]:
    """Wait for the threads that end by themselves, shortly after their sockets are closed."""
    yield
    names = {"ciphermq zmq look-up", "ciphermq zmq closer"}
    until(lambda: names.isdisjoint(each.name for each in threading.enumerate()), "the threads end")


@pytest.fixture
def refusals(caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    """What the listener logged about connections it refused."""
    caplog.set_level("INFO", "ciphermq")
    return lambda: [record.getMessage() for record in caplog.records]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """However slow the machine is, no session gets older than a test wants it to."""
    made = Clock()
    monkeypatch.setattr(socket_io, "time", made)
    return made


@pytest.fixture
def echo(certificates: Certificates) -> Iterator[Callable[..., Echo]]:
    made: list[Echo] = []

    def make(tls: ssl.SSLContext | None = None, **options: Any) -> Echo:
        made.append(Echo(tls or server_tls(certificates), **options))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def dealer(certificates: Certificates) -> Iterator[Callable[..., TlsDealer]]:
    made: list[TlsDealer] = []

    def make(
        address: str, name: str = "alice", kind: type[TlsDealer] = TlsDealer, **options: Any
    ) -> TlsDealer:
        tls = options.pop("tls", None) or client(certificates, name)
        made.append(kind(tls, server_name="localhost", **options))
        made[-1].socket.linger = 0
        if address:
            made[-1].connect(address)
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def authority(tmp_path: Path) -> Certificates:
    """A CA whose CRL a test may change."""
    return Certificates(tmp_path)
