"""A broker in a process of its own, whose system clock libfaketime moves."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest
from server_rig import Client, batch, now_ms

from ciphermq.cli.demo.processes import free_port
from ciphermq.errors import CipherMQError
from ciphermq.net.dialler import dial
from ciphermq.wire.cmq2.frames import Declare, Fetch, Hello, Status
from support.deployment import make_deployment

LIBRARY = str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), ""))
HOUR = 3600


@pytest.mark.skipif(not LIBRARY, reason="needs libfaketime")
async def test_the_broker_follows_its_clock_and_asks_clients(tmp_path: Path) -> None:
    deployment, port = make_deployment(tmp_path), free_port()
    clock, log = tmp_path / "clock", tmp_path / "log"

    def set_clock(seconds: int) -> None:
        (new := tmp_path / "new").write_text(f"{seconds:+}\n")
        new.replace(clock)

    async def connect(ahead: int) -> Client:
        client = Client("admin")
        while True:
            try:
                client.link = await dial(
                    f"cmq://127.0.0.1:{port}",
                    deployment.load("admin").ssl_context(),
                    hello=Hello(now_ms=now_ms() + ahead * 1000),
                    on_frame=client.on_frame,
                    on_lost=client.on_lost,
                )
            except CipherMQError:
                assert server.returncode is None, log.read_text()
                await asyncio.sleep(0.1)
            else:
                return client

    async def status_after(steps: int) -> dict[str, int]:
        while (found := (await admin.ask(Status))["server"])["clock_steps"] < steps:
            await asyncio.sleep(0.1)
        return found

    set_clock(HOUR)
    environment = {
        "LD_PRELOAD": LIBRARY,
        "DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1",
        "CIPHERMQ_SERVER__ADDRESS": f"127.0.0.1:{port}",
        "CIPHERMQ_HTTP__ADDRESS": f"127.0.0.1:{free_port()}",
    }
    with log.open("w") as output:
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "ciphermq", "server", "--config", deployment.config),
            env={**os.environ, **environment},
            stdout=output,
            stderr=output,
        )
    try:
        async with asyncio.timeout(100):
            admin = await connect(0)
            set_clock(0)
            await status_after(1)
            await (await connect(0)).leave()
            await admin.ask(Declare, queue={"name": "q"})
            for _ in range(2):
                assert not await admin.send(batch("admin", to="q", expires_ms=now_ms() + 600_000))
            set_clock(24 * HOUR)
            assert (await status_after(2))["clock_unconfirmed_seconds"] >= 24 * HOUR - 2
            assert not await admin.send(batch("admin", to="q", expires_ms=now_ms() + 600_000))
            await (await connect(0)).leave()
            assert await admin.ask(Fetch, queue="q") == 1
            await (await connect(24 * HOUR)).leave()
            assert await admin.ask(Fetch, queue="q") == 0
            assert (await admin.ask(Status))["engine"]["dead_messages"] == 2
            await admin.leave()
    finally:
        server.terminate()
        await server.wait()
    assert "clock jumped backwards" in log.read_text()
    assert "clock jumped forwards" in log.read_text()
