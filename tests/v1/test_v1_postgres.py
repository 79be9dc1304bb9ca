"""Clients of 1.x against the server with PostgreSQL; both are killed while messages flow."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from ciphermq.deployment import ADMINISTRATOR
from ciphermq.testing.processes import TemporaryDeployment, free_port
from support.queues.v1_clients import Binding, PipelinedSender, Place, Receiver
from support.sql.postgres import PASSWORD, USER, Postgres, required_binaries
from support.suite.soak import sized
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(300)]

BINDING = Binding("receiver_1_queue", "CipherMQ_exchange", "receiver_1_key")
PRIVATE = bytes(range(32))
COUNT = sized(500, soak=10_000)
CONFIG = """\
[server]
address = "127.0.0.1:{port}"
connection_type = "tls"

[tls]
cert_path = "server.crt"
key_path = "server.key"
ca_cert_path = "ca.crt"

[logging]
level = "info"
info_file_path = "logs/server_info.log"
debug_file_path = "logs/server_debug.log"
error_file_path = "logs/server_error.log"
rotation = "hourly"
max_size_mb = 1

[database]
host = "127.0.0.1"
port = {database}
user = "{user}"
password = "{password}"
dbname = "ciphermq"

[encryption]
algorithm = "x25519_chacha20_poly1305"
aes_key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
"""


@pytest.fixture
def postgres() -> Iterator[Postgres]:
    with Postgres(required_binaries()) as running:
        asyncio.run(running.execute("CREATE DATABASE ciphermq"))
        yield running


class Run:
    """`COUNT` messages or more, and the faults during their transfer."""

    def __init__(self, stage: TemporaryDeployment, postgres: Postgres) -> None:
        self.stage = stage
        self.postgres = postgres
        self.broker = stage.broker()
        self.over = False
        """Whether all kills have happened. Until then the sender continues."""
        self.texts: list[str] = []
        self.interrupted: set[bytes] = set()
        """The log lines that the broker was still writing when it was killed."""
        self.receiver = Receiver(
            self.place("receiver_1"), "receiver_1", BINDING, PRIVATE, "1.5", pause=0.2
        )
        self.sender = PipelinedSender(
            self.place("sender_1"),
            "sender_1",
            "receiver_1",
            BINDING,
            "1.5",
            attempts=2000,
            pause=0.2,
        )
        self.sender.must_wait = self._is_far_ahead
        self._awaited, self._awaited_at = 0, time.monotonic()

    def _is_far_ahead(self) -> bool:
        """Slow the sender down, or it would send many times `COUNT` while a process restarts."""
        allowed = self._awaited + (time.monotonic() - self._awaited_at) * COUNT / 10
        return len(self.sender.sent) > min(allowed, len(self.receiver.received)) + COUNT // 5

    def place(self, name: str) -> Place:
        home = self.stage.deployment.identity(name)
        files = (home / "ca.crt", home / "cert.pem", home / "key.pem")
        return Place(self.stage.port, *files)

    def source(self) -> Iterator[str]:
        while len(self.texts) < COUNT or not self.over:
            self.texts.append(f"message {len(self.texts)}")
            yield self.texts[-1]

    async def received(self, count: int) -> None:
        """Wait until `count` messages have arrived."""
        self._awaited, self._awaited_at = count, time.monotonic()
        async with asyncio.timeout(TIMEOUT):
            while len(self.receiver.received) < count:
                await asyncio.sleep(0.002)

    async def status(self, part: str = "catalog") -> dict[str, Any]:
        """Return a part of the broker's status."""
        admin = self.stage.deployment.identity(ADMINISTRATOR)
        async with ciphermq.connect(self.stage.url, identity=admin, passphrase="") as watcher:
            return dict((await watcher.status())[part])

    def logs(self) -> list[Path]:
        return list(self.stage.directory.rglob("server_*.log*"))

    async def restart_broker(self) -> None:
        self.broker.kill()
        for log in self.logs():
            if unfinished := log.read_bytes().rpartition(b"\n")[2]:
                self.interrupted.add(unfinished)
        self.broker = await asyncio.to_thread(self.stage.broker)

    async def database_outage(self, until: int) -> None:
        """Kill and restart the database; messages must flow meanwhile, and rows be buffered."""
        self.postgres.kill()
        await self.received(until)
        async with asyncio.timeout(TIMEOUT):
            while True:
                catalog = await self.status()
                if "away" in catalog["database"] and catalog["metadata_rows_waiting"]:
                    break
                await asyncio.sleep(0.1)
        assert catalog["metadata_rows_dropped"] == 0
        await asyncio.to_thread(self.postgres.start)
        async with asyncio.timeout(TIMEOUT):
            while (await self.status())["database"] != "connected":
                await asyncio.sleep(0.1)

    async def written(self) -> None:
        """Wait until no metadata is buffered."""
        async with asyncio.timeout(TIMEOUT):
            while (await self.status())["metadata_rows_waiting"]:
                await asyncio.sleep(0.1)


async def test_every_message_has_its_row_after_kills_of_postgresql_and_the_broker(
    tmp_path: Path, postgres: Postgres
) -> None:
    with TemporaryDeployment(
        tmp_path / "stage", ["sender_1", "receiver_1"], port=free_port()
    ) as stage:
        stage.deployment.config.write_text(
            CONFIG.format(port=stage.port, database=postgres.port, user=USER, password=PASSWORD)
        )
        run = Run(stage, postgres)
        receiving = asyncio.create_task(run.receiver.run())
        async with asyncio.timeout(TIMEOUT):
            while "Subscribed to queue" not in run.receiver.heard:
                await asyncio.sleep(0.002)
        sending = asyncio.create_task(run.sender.run(run.source()))
        await run.received(COUNT // 5)
        await run.restart_broker()
        await run.received(2 * COUNT // 5)
        await run.database_outage(until=len(run.texts) + COUNT // 5)
        await run.received(len(run.texts) + COUNT // 5)
        await run.restart_broker()
        await run.received(len(run.texts) + 1)  # both clients have reconnected
        run.over = True
        assert not sending.done()
        await sending
        await run.received(len(run.texts))
        await run.receiver.say("ack the-last-of-all")
        async with asyncio.timeout(TIMEOUT):
            while "ACK_CONFIRMED the-last-of-all" not in run.receiver.heard:
                await asyncio.sleep(0.002)
        await run.written()
        receiving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await receiving
        rows = await postgres.rows(
            "SELECT message_id, client_id, exchange_name, routing_key, sent_time, "
            "delivered_time, acknowledged_time FROM message_metadata",
            "ciphermq",
        )
        left = (await run.status("engine"))["messages"]
        assert run.broker.stop() == 0
    assert run.sender.failed == run.sender.replies == []
    assert dict(run.receiver.received) == run.sender.sent
    assert sorted(text for _, text in run.receiver.received) == sorted(run.texts)
    assert len(run.sender.sent) >= COUNT
    found = {row[0]: row for row in rows}
    assert found.keys() == run.sender.sent.keys()
    for _, client, exchange, key, *_ in rows:
        assert (client, exchange, key) == ("sender_1", "CipherMQ_exchange", "receiver_1_key")
    assert all(sent and delivered for *_, sent, delivered, _ in rows)
    # A receiver of 1.x acks nothing that it has seen before, so a message whose ack a kill has lost
    # stays in the queue. A few acks may have been durable before they were recorded.
    assert sum(row[6] is None for row in rows) <= left + 100
    assert run.logs()
    for log in run.logs():
        for line in log.read_bytes().splitlines():
            assert line in run.interrupted or json.loads(line)["timestamp"]
