"""`ciphermq.testing`: a real broker without set-up, which leaves nothing behind."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
import tempfile
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from ciphermq._common.process.threads import in_thread
from ciphermq.errors import (
    AccessRefused,
    ConfigError,
    ConnectFailed,
    ResourceLimit,
    TlsFailed,
    UnknownReceiver,
    UsageError,
)
from ciphermq.server.server import Server
from ciphermq.testing import TemporaryBroker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory in which a broker makes its own."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def loop_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "ciphermq client"}


def test_an_identity_can_be_sent_to_once_it_is_named() -> None:
    with TemporaryBroker() as broker:
        alice = broker.connect_sync("alice")
        with pytest.raises(UnknownReceiver):
            alice.sender("carol").send("too early")
        path = broker.identity("bob")
        alice.sender("bob").send("hello")
        assert broker.identity("bob") == path
        with ciphermq.sync.connect(identity=path) as bob:
            assert [(each.sender, each.text) for each in bob.fetch()] == [("alice", "hello")]
        with pytest.raises(AccessRefused):
            alice.purge("bob")
        assert broker.connect_sync("admin").queue_info("bob")["owner"] == "bob"
        for name in ("", "..", "../outside"):
            with pytest.raises(UsageError):
                broker.identity(name)


async def test_faults_need_nothing_of_the_event_loop_that_they_block() -> None:
    async with TemporaryBroker() as broker, broker.connect("bob") as bob:
        url = broker.url
        await bob.sender("bob").send("kept")
        async with bob.receiver() as messages:
            for count, fault in enumerate((broker.restart, broker.drop_connections, lambda: None)):
                message = await messages.next()
                assert (message.text, bob.connections) == ("kept", count + 1)
                fault()
        assert broker.url == url


def test_an_identity_made_during_an_outage_is_registered_at_the_start() -> None:
    with TemporaryBroker() as broker:
        broker.stop()
        broker.stop()
        broker.identity("bob")
        with pytest.raises(ConnectFailed):
            broker.connect_sync("alice")
        broker.start()
        broker.start()
        assert broker.connect_sync("alice").sender("bob").send("hello")


def test_threads_get_the_same_identity() -> None:
    with TemporaryBroker() as broker, ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(broker.identity, ["bob"] * 4))) == 1


def test_two_brokers_share_nothing() -> None:
    with TemporaryBroker() as one, TemporaryBroker() as other, pytest.raises(TlsFailed):
        ciphermq.sync.connect(other.url, identity=one.identity("bob"))


def test_nothing_is_left_behind(temporary: Path) -> None:
    logger = logging.getLogger("ciphermq")
    logs, threads = (logger.level, logger.propagate, [*logger.handlers]), loop_threads()
    with TemporaryBroker() as broker:
        assert (logger.level, logger.propagate, logger.handlers) == logs
        port = int(broker.url.rpartition(":")[2])
        client = broker.connect_sync("bob", close_timeout=3600, send_timeout=3600)
        broker.stop()
        unconfirmed = client.sender("bob").post("never confirmed")
        broker_files = list(temporary.iterdir())
    assert len(broker_files) == 1
    assert unconfirmed.done()
    assert list(temporary.iterdir()) == []
    assert loop_threads() <= threads
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


def test_a_cancelled_jobs_thread_ends_before_the_files_are_deleted(temporary: Path) -> None:
    begun, ended = threading.Event(), threading.Event()

    def write_slowly(identity: Path) -> None:
        begun.set()
        time.sleep(0.3)
        (identity / "late").mkdir(parents=True)
        ended.set()

    with TemporaryBroker() as broker:
        client = broker.connect_sync("bob")
        client._loop.start(in_thread(write_slowly, broker.identity("bob")))
        assert begun.wait(TIMEOUT)
    assert ended.wait(TIMEOUT)
    assert list(temporary.iterdir()) == []


def test_a_dropped_client_is_closed_before_its_files_are_deleted() -> None:
    threads = loop_threads()
    with TemporaryBroker() as broker:
        client = weakref.ref(broker.connect_sync("bob"))
        gc.collect()
        assert client() is not None, "it would close in the background"
    assert loop_threads() <= threads


async def test_a_cancelled_start_leaves_nothing_behind(
    temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starting, cancelled, start = threading.Event(), threading.Event(), Server.start

    async def start_after_the_cancellation(server: Server) -> object:
        starting.set()
        cancelled.wait(TIMEOUT)
        return await start(server)

    monkeypatch.setattr(Server, "start", start_after_the_cancellation)
    threads = loop_threads()
    entering = asyncio.create_task(TemporaryBroker().__aenter__())
    await asyncio.to_thread(starting.wait, TIMEOUT)
    entering.cancel()
    cancelled.set()
    with pytest.raises(asyncio.CancelledError):
        await entering
    assert list(temporary.iterdir()) == []
    assert loop_threads() <= threads


def test_the_environment_of_another_deployment_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable, value in {
        "CIPHERMQ_STORAGE__DIRECTORY": tmp_path / "production",
        "CIPHERMQ_ACCESS__ADMINISTRATORS": '["bob"]',
        "CIPHERMQ_HOME": tmp_path,
        "CIPHERMQ_IDENTITY": "somebody",
        "CIPHERMQ_PASSPHRASE": "of another identity",
        "CIPHERMQ_URL": "no url",
    }.items():
        monkeypatch.setenv(variable, str(value))
    with TemporaryBroker() as broker, pytest.raises(AccessRefused):
        broker.connect_sync("bob").purge(broker.connect_sync("alice").name)
    assert list(tmp_path.iterdir()) == []


def test_the_given_settings_apply_to_the_broker() -> None:
    with TemporaryBroker(settings={"limits": {"max_bindings": 1}}) as broker:
        bob = broker.connect_sync("bob")
        bob.declare_exchange("news")
        bob.bind("news", "bob", "one")
        with pytest.raises(ResourceLimit):
            bob.bind("news", "bob", "two")


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"storage": {"directory": "elsewhere"}}, "storage"),
        ({"limits": {"max_queue": 1}}, "limits.max_queue"),
        ({"access": {"default_exchange": "ajar"}}, "access.default_exchange"),
    ],
)
def test_wrong_settings_are_named(settings: Any, named: str, temporary: Path) -> None:
    with pytest.raises(ConfigError, match=named), TemporaryBroker(settings=settings):
        pass
    assert list(temporary.iterdir()) == []


def test_a_temporary_broker_works_only_inside_its_block() -> None:
    broker = TemporaryBroker()
    with pytest.raises(UsageError):
        broker.identity("bob")
    with broker:
        with pytest.raises(UsageError), broker:
            pass
        assert broker.identity("bob").is_dir()
    with pytest.raises(UsageError):
        broker.start()
    with pytest.raises(UsageError), broker:
        pass
