"""A broker whose system clock jumps, and clients whose clocks confirm that or not."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from ciphermq.errors import BadRequest, CipherMQError, Unavailable
from ciphermq.protocol.cmq2.frames import Declare, Fetch, Hello, Reconnect, Status
from ciphermq.server.sessions.peer_location import is_on_another_machine
from ciphermq.testing.processes import free_port
from ciphermq.transport.dialler import dial
from support.machine.faketime import faketime_variables, needs_faketime
from support.queues.deployment import make_deployment
from support.queues.server_rig import Client, Rig, batch, now_ms
from support.waiting import TIMEOUT

HOUR = 3600
MONTH = 30 * 24 * HOUR


@pytest.mark.long
@needs_faketime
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
        **faketime_variables(tmp_path),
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
        async with asyncio.timeout(TIMEOUT):
            admin = await connect(0)
            set_clock(0)
            assert (await status_after(1))["expiry_paused"]
            await admin.until(lambda: any(isinstance(each, Reconnect) for each in admin.frames))
            await (await connect(0)).leave()
            await admin.ask(Declare, queue={"name": "q"})
            for _ in range(2):
                assert not await admin.send(batch("admin", to="q", expires_ms=now_ms() + 600_000))
            set_clock(MONTH)
            assert (await status_after(2))["clock_unconfirmed_seconds"] >= MONTH - 2
            assert not await admin.send(batch("admin", to="q", expires_ms=now_ms() + 600_000))
            await (await connect(0)).leave()
            assert await admin.ask(Fetch, queue="q") == 1
            await (await connect(MONTH)).leave()
            # That client is on the same machine.
            assert await admin.ask(Fetch, queue="q") == 1
            assert (await admin.ask(Status))["engine"]["dead_messages"] == 0
            set_clock(24 * HOUR)
            await status_after(3)
            await (await connect(24 * HOUR)).leave()
            assert await admin.ask(Fetch, queue="q") == 0
            await admin.leave()
    finally:
        server.terminate()
        await server.wait()
    assert "backwards" in log.read_text()
    assert "forwards" in log.read_text()


@pytest.mark.extended
async def test_a_client_on_another_machine_confirms_a_jump(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, alice = rig.broker.engine.clock, await rig.client(hello=Hello(now_ms=now_ms()))
    await alice.ask(Declare, queue={"name": "q"})
    assert not await alice.send(batch(to="q", expires_ms=now_ms() + 600_000))
    monkeypatch.setattr(clock, "_system", lambda: now_ms() + MONTH * 1000)
    monkeypatch.setattr("ciphermq.server.sessions.session.is_on_another_machine", lambda _: True)
    await rig.broker.until(lambda _: clock.jumps > 0)
    await rig.client("bob", hello=Hello(now_ms=now_ms() + MONTH * 1000))
    await rig.broker.until(lambda broker: broker.queue("dead.q") == (1, 0))
    assert not any(isinstance(each, Reconnect) for each in alice.frames)


async def test_a_clock_that_jumps_back_refuses_no_batch_for_good(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, alice = rig.broker.engine.clock, await rig.client(hello=Hello(now_ms=now_ms()))
    await alice.ask(Declare, queue={"name": "q"})
    too_new = batch(to="q", created_ms=now_ms() + HOUR * 1000)
    monkeypatch.setattr(clock, "_system", lambda: now_ms() - HOUR * 1000)
    assert await alice.send(too_new) == Unavailable.code
    await rig.client("bob", hello=Hello(now_ms=now_ms() - HOUR * 1000))
    assert await alice.send(too_new, restart=True) == BadRequest.code


async def test_a_batch_that_is_wrong_by_both_times_is_refused_for_good(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An Outbox would retry it, and hold back all later ones, until another client connects."""
    clock, alice = rig.broker.engine.clock, await rig.client(hello=Hello(now_ms=now_ms()))
    await alice.ask(Declare, queue={"name": "q"})
    monkeypatch.setattr(clock, "_system", lambda: now_ms() - 2000)
    earlier = now_ms() - HOUR * 1000
    expired = batch(to="q", created_ms=earlier, expires_ms=earlier + 60_000)
    assert await alice.send(expired) == BadRequest.code
    too_new = batch(to="q", created_ms=now_ms() + HOUR * 1000)
    assert await alice.send(too_new, restart=True) == BadRequest.code


async def test_a_clock_that_is_wrong_at_the_start_refuses_no_batch_for_good(rig: Rig) -> None:
    theirs = now_ms() - HOUR * 1000
    alice = await rig.client(hello=Hello(now_ms=theirs))
    sealed = batch(to="q", created_ms=theirs, expires_ms=theirs + 60_000)
    assert await alice.send(sealed) == Unavailable.code


@pytest.mark.parametrize("peer", ["127.0.0.2:5", "[::1]:5", "[::ffff:127.0.0.1]:5", "zmq:00a1"])
def test_a_local_peer_does_not_count_as_another_machine(peer: str) -> None:
    assert not is_on_another_machine(peer)


@pytest.mark.parametrize(("own", "elsewhere"), [("192.0.2.1", True), ("192.0.2.7", False)])
def test_a_peer_is_elsewhere_if_the_route_to_it_begins_at_another_address(
    monkeypatch: pytest.MonkeyPatch, own: str, elsewhere: bool
) -> None:
    monkeypatch.setattr("socket.socket.connect", lambda *_: None)
    monkeypatch.setattr("socket.socket.getsockname", lambda _: (own, 1))
    assert is_on_another_machine("192.0.2.7:5") == elsewhere
