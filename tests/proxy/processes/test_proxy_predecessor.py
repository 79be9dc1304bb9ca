"""After a restart, the new process controls the old process's sessions until they end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from ciphermq.errors import ProxyError
from ciphermq.proxy.messages import DoVhost
from ciphermq.proxy.supervisor.takeover import Takeover
from proxy.helpers.running import alive, children, command, route, said
from support.rabbit.amqp import Broker, Client, connect
from support.rabbit.proxy import Proxy
from support.waiting import scaled, until_async

pytestmark = pytest.mark.extended


@asynccontextmanager
async def running(workers: int = 1) -> AsyncIterator[tuple[Proxy, Broker, int]]:
    """Run a proxy, and stop it through its control socket, whichever process owns that by then."""
    async with Broker() as broker:
        with Proxy("--handover-drain", "60", workers=workers) as proxy:
            port = await asyncio.to_thread(route, proxy, broker)
            await command(proxy, "TIMEOUT", "SET", "drain", "0.5")
            try:
                yield proxy, broker, port
            finally:
                with contextlib.suppress(OSError):
                    await said(proxy.socket, "EXIT")
                await until_async(lambda: not proxy.socket.exists())


async def sessions(proxy: Proxy) -> list[dict[str, Any]]:
    listed: list[dict[str, Any]] = await asyncio.to_thread(proxy.json, "CONN")
    return listed


async def old_and_new(proxy: Proxy, port: int) -> tuple[Client, int, Client, int]:
    """Open one session in the replaced process and one in its successor; give their numbers too."""
    old = await connect(port)
    (before,) = await sessions(proxy)
    await command(proxy, "RESTART")
    new = await connect(port)
    numbers = [each["id"] for each in await sessions(proxy)]
    assert numbers[0] == before["id"]
    assert len(set(numbers)) == 2
    return old, numbers[0], new, numbers[1]


async def test_one_session_is_ended_and_the_other_stays() -> None:
    async with running(workers=2) as (proxy, _, port):
        old, number, new, _ = await old_and_new(proxy, port)
        await command(proxy, "SESSION", str(number), "DISCONNECT_GRACEFUL")
        assert (await old.closed()).reply == 320
        assert await asyncio.to_thread(proxy.process.wait, scaled(60)) == 0
        assert await new.echoed()
        assert len(await sessions(proxy)) == 1
        assert "not found" in await said(proxy.socket, f"SESSION {number} PAUSE")


async def test_a_vhost_is_paused_remapped_and_unpaused_in_both() -> None:
    async with running(workers=2) as (proxy, _, port), Broker() as other:
        await command(proxy, "VHOST", "PAUSE", "/")
        held = asyncio.ensure_future(connect(port))
        await until_async(lambda: [each["paused"] for each in proxy.json("CONN")] == [True])
        await command(proxy, "RESTART")
        # A client that the old process holds follows the vhost's current mapping.
        await command(proxy, "BACKEND", "ADD", "other", "dc", "127.0.0.1", str(other.port))
        await command(proxy, "MAP", "BACKEND", "/", "other")
        await command(proxy, "VHOST", "UNPAUSE", "/")
        client = await held
        assert await client.echoed()
        assert [each["backend"] for each in await sessions(proxy)] == ["other"]
        # An unpause ends the sessions that were open before it, in both processes.
        fresh = await connect(port)
        await command(proxy, "VHOST", "PAUSE", "/")
        await command(proxy, "VHOST", "UNPAUSE", "/")
        assert [(await one.closed()).reply for one in (client, fresh)] == [320, 320]


async def test_a_vhosts_sessions_are_cut_off_in_both() -> None:
    async with running() as (proxy, _, port):
        old, _, new, _ = await old_and_new(proxy, port)
        await command(proxy, "VHOST", "FORCE_DISCONNECT", "/")
        assert await old.reader.read() == await new.reader.read() == b""


async def test_exit_closes_the_clients_of_predecessor_and_successor() -> None:
    async with running() as (proxy, _, port):
        old, _, new, _ = await old_and_new(proxy, port)
        await command(proxy, "EXIT")
        for client in (old, new):
            assert "stopping" in (await client.closed()).text
        assert await asyncio.to_thread(proxy.process.wait, scaled(60)) == 0


async def test_a_restart_after_a_restart_leaves_all_of_them_in_reach() -> None:
    async with running() as (proxy, _, port):
        oldest, number, newer, _ = await old_and_new(proxy, port)
        await command(proxy, "RESTART")
        newest = await connect(port)
        assert len({each["id"] for each in await sessions(proxy)}) == 3
        # The middle process has no session left, but stays because the oldest one needs it.
        await newer.close()
        await until_async(lambda: len(proxy.json("CONN")) == 2)
        await command(proxy, "SESSION", str(number), "DISCONNECT_GRACEFUL")
        assert (await oldest.closed()).reply == 320
        assert await newest.echoed()


async def test_a_predecessor_that_is_killed_is_no_hindrance() -> None:
    async with running() as (proxy, _, port):
        workers = children(proxy.process.pid)
        old, _, new, _ = await old_and_new(proxy, port)
        os.kill(proxy.process.pid, signal.SIGKILL)
        await asyncio.to_thread(proxy.process.wait, scaled(60))
        await until_async(lambda: len(proxy.json("CONN")) == 1)
        await command(proxy, "DATACENTER", "SET", "elsewhere")
        assert await new.echoed()
        old.drop()
        await until_async(lambda: not any(map(alive, workers)))


async def test_a_service_manager_that_ends_all_processes_cuts_nobody_off() -> None:
    async with running() as (proxy, _, port):
        old, _, new, _ = await old_and_new(proxy, port)
        proxy.process.send_signal(signal.SIGTERM)
        assert "stopping" in (await old.closed()).text
        assert await asyncio.to_thread(proxy.process.wait, scaled(60)) == 0
        assert "ended at once" not in proxy.output
        assert await new.echoed()


async def test_a_command_for_the_successor_is_refused_before_there_is_one() -> None:
    async with running() as (proxy, _, port):
        client = await connect(port)
        assert await client.echoed()
        takeover = await Takeover.begin(proxy.socket)
        with pytest.raises(ProxyError, match="No new process"):
            await takeover.old_process.ask(DoVhost("/", "force_disconnect"))
        takeover.abandon()
        assert await client.echoed()
