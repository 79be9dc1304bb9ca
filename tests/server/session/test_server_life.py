"""The whole server: start, stop, failures and the HELLO."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import pytest

from ciphermq._common import limits
from ciphermq.errors import (
    ConfigError,
    ConnectionLost,
    JournalFailed,
    JournalInUse,
    Refused,
    RemoteProtocolError,
    Unavailable,
)
from ciphermq.protocol.cmq2.frames import (
    ConfirmKind,
    Consume,
    Hello,
    List,
    Ping,
    Reconnect,
)
from ciphermq.server.catalog import AtRestKey, SqliteCatalog
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions
from ciphermq.server.engine.embedded.journal_store import StoreOptions
from ciphermq.server.journal import Buffer, OsFiles
from ciphermq.server.server import Server
from ciphermq.transport.address import HostPort
from ciphermq.transport.options import LinkOptions
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.queues.server_rig import Rig, batch, now_ms
from support.waiting import TIMEOUT, scaled

pytestmark = pytest.mark.extended


async def test_a_port_in_use_stops_the_start(rig: Rig, tmp_path) -> None:
    storage = rig.broker.settings.storage.model_copy(update={"directory": tmp_path / "other"})
    other = Broker(rig.deployment)
    other.settings = rig.broker.settings.model_copy(update={"storage": storage})
    with pytest.raises(ConfigError, match=f"127.0.0.1:{rig.broker.port}.*taken"):
        await other.start()
    # It left nothing behind: on a port of its own it starts on that directory.
    free = Broker(rig.deployment)
    free.settings = free.settings.model_copy(update={"storage": storage})
    await free.start()
    await free.stop()


async def test_a_second_broker_on_one_directory_is_refused(rig: Rig) -> None:
    other = Broker(rig.deployment)
    other.settings = other.settings.model_copy(update={"storage": rig.broker.settings.storage})
    with pytest.raises(JournalInUse):
        await other.start()
    alice = await rig.client("alice")
    assert await alice.ask(Ping) is None


async def test_the_cas_key_in_the_servers_directory_is_refused(rig: Rig, deployment) -> None:
    stray = deployment.server_dir / "old" / "ca.key"
    stray.parent.mkdir()
    stray.write_text("secret")
    try:
        with pytest.raises(ConfigError, match=r"old/ca\.key"):
            await Broker(deployment).start()
    finally:
        stray.unlink()
        stray.parent.rmdir()


async def test_stopping_settles_what_is_in_flight(start: Callable) -> None:
    rig = await start(server={"drain_seconds": 60.0})
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    assert await alice.send(batch(to="bob")) == ""
    await bob.ask(Consume, queue="bob", credit=1)
    await bob.until(lambda: bob.deliveries)
    stopping = asyncio.create_task(rig.broker.stop())
    await bob.until(lambda: any(isinstance(frame, Reconnect) for frame in bob.frames))
    assert not stopping.done()  # bob holds a batch
    assert await alice.send(batch(to="bob")) == "unavailable"
    await bob.acked(bob.ack(bob.deliveries[0].tag))
    await stopping
    for client in (alice, bob):
        error = await client.ended()
        assert isinstance(error, Unavailable)
        assert "stopping" in str(error)


async def test_stopping_does_not_wait_for_ever(start: Callable) -> None:
    rig = await start(server={"drain_seconds": 0.1})
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    assert await alice.send(batch(to="bob")) == ""
    await bob.ask(Consume, queue="bob", credit=1)
    await bob.until(lambda: bob.deliveries)
    bob.link.pause_reading()
    async with asyncio.timeout(scaled(60)):
        await rig.broker.stop()
        await rig.broker.stop()
    assert not rig.broker.server.context.sessions


class FaultyDisk(OsFiles):
    """The operating system's files, until they are full or broken."""

    full = broken = False

    def pwritev(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().pwritev(fd, buffers, offset)

    def preallocate(self, fd: int, size: int) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        super().preallocate(fd, size)

    def sync(self, fd: int) -> None:
        if self.broken:
            raise OSError(errno.EIO, "Input/output error")
        super().sync(fd)


class Running:
    """A server that runs as the command runs it, on a disk of its own."""

    def __init__(self, deployment: Deployment, directory: Path) -> None:
        self.disk = FaultyDisk()
        self.broker = Broker(deployment)
        storage = self.broker.settings.storage.model_copy(update={"directory": directory})
        self.broker.settings = self.broker.settings.model_copy(update={"storage": storage})
        directory.mkdir()
        key = AtRestKey.load(storage.at_rest_key_path)
        options = EmbeddedOptions(store=StoreOptions(files=self.disk, reserve=limits.MIB))
        server = Server(
            self.broker.settings,
            EmbeddedEngine(storage.journal_directory, options=options),
            SqliteCatalog(storage.catalog_path, key),
            options=LinkOptions(linger=0.3),
        )
        self.stop = asyncio.Event()
        self.ready: asyncio.Future[HostPort] = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(server.run(ready=self.ready.set_result, stop=self.stop))
        self.rig = Rig(deployment, self.broker)


@pytest.fixture
async def running(deployment: Deployment, tmp_path: Path) -> AsyncIterator[Running]:
    it = Running(deployment, tmp_path / "running")
    assert await it.ready == it.broker.settings.server.address
    yield it
    it.stop.set()
    await asyncio.wait([it.task])


async def test_run_ends_when_it_is_told_to(running: Running) -> None:
    alice = await running.rig.client("alice")
    running.stop.set()
    await running.task
    assert isinstance(await alice.ended(), Unavailable)


async def test_a_failed_sync_ends_the_server(running: Running) -> None:
    alice, _ = await running.rig.client("alice"), await running.rig.registered("bob")
    assert await alice.send(batch(to="bob")) == ""
    running.disk.broken = True
    seq = alice.publish(batch(to="bob"))
    with pytest.raises(JournalFailed, match="Input/output error"):
        await running.task
    assert isinstance(await alice.ended(), Unavailable)
    # Nothing was confirmed that might not be on the disk.
    assert alice.confirmed[ConfirmKind.PUBLISH] < seq


async def test_a_batch_whose_sync_failed_is_not_returned(running: Running) -> None:
    """RETURN means that it is in no queue, but the next start may find it in the journal."""
    alice, _ = await running.rig.client("alice"), await running.rig.registered("bob")
    running.disk.broken = True
    alice.publish(batch(to="bob"))
    with pytest.raises(JournalFailed):
        await running.task
    assert isinstance(await alice.ended(), Unavailable)
    assert not alice.returned


async def test_a_full_disk_refuses_publishes_and_still_delivers(running: Running) -> None:
    alice, bob = await running.rig.client("alice"), await running.rig.registered("bob")
    running.disk.full = True
    assert await alice.send(batch(to="bob", size=5000)) == "no-space"
    assert "space" in alice.returned[1].message
    assert await alice.send(batch(to="bob")) == "after-refusal"
    running.disk.full = False
    async with asyncio.timeout(TIMEOUT):
        while await alice.send(batch(to="bob"), restart=True) == "no-space":
            await asyncio.sleep(0.2)
    await bob.ask(Consume, queue="bob", credit=10)
    await bob.until(lambda: bob.deliveries)
    assert len(bob.deliveries) == 1


# --- clocks and bad clients -------------------------------------------------------------------


async def test_a_wrong_clock_is_logged(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "ciphermq")
    alice = await rig.client("alice", hello=Hello(now_ms=now_ms() - 3_600_000, software="x/1"))
    assert abs(alice.link.hello.now_ms - time.time() * 1000) < 10_000
    lines = [record.getMessage() for record in caplog.records]
    assert any("clock" in line and "client=alice" in line for line in lines)


async def test_another_protocol_version_is_refused_by_its_number(rig: Rig) -> None:
    with pytest.raises(Exception, match="version 3") as caught:
        await rig.client("alice", hello=Hello(version=3))
    assert getattr(caught.value, "code", "") != RemoteProtocolError.code


async def test_the_hello_says_what_the_server_offers(rig: Rig) -> None:
    alice = await rig.client("alice")
    hello = alice.link.hello
    assert hello.client == "alice"
    assert hello.software.startswith("ciphermq/")
    assert hello.max_publish_window == limits.MAX_PUBLISH_WINDOW
    assert hello.guarantees == {
        "partial_ack": True,
        "dedup": True,
        "atomic_fanout": True,
        "peek": True,
        "order": True,
        "payloads": True,
        "delay": True,
        "keeps_place": True,
        "counts": True,
        "exclusive": True,
    }


async def test_a_handler_that_fails_ends_one_connection_only(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    alice, bob = await rig.client("alice"), await rig.registered("bob")

    def broken(*_: object) -> None:
        raise ZeroDivisionError("a fault of the server's own")

    monkeypatch.setattr(rig.broker.engine, "publish", broken)
    alice.publish(batch(to="bob"))
    error = await alice.ended()
    assert error is not None
    assert error.code == "internal"
    assert "ZeroDivisionError" not in str(error)
    assert "ZeroDivisionError" in caplog.text
    assert await bob.ask(Ping) is None


async def test_a_request_that_fails_is_answered(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    alice = await rig.client("alice")

    def broken(*_: object) -> None:
        raise ZeroDivisionError("a fault of the server's own")

    monkeypatch.setattr(rig.broker.engine, "payloads", broken)
    with pytest.raises(Refused) as caught:
        await alice.ask(List, what="queues")
    assert caught.value.code == "internal"
    assert await alice.ask(Ping) is None


async def test_a_lost_client_is_forgotten(rig: Rig) -> None:
    alice = await rig.client("alice")
    context = rig.broker.server.context
    assert len(context.sessions) == 1
    alice.link.abort()
    assert isinstance(await alice.ended(), ConnectionLost | None)
    async with asyncio.timeout(TIMEOUT):
        while context.sessions:
            await asyncio.sleep(0.01)
