"""A running proxy with two workers finds a broker whose address has changed."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from ciphermq.testing.processes import free_port
from proxy.helpers.running import command, connected_to_both, said
from support.machine.names import NAME
from support.machine.silence import silent
from support.rabbit.amqp import Broker, Closed, connect
from support.rabbit.proxy import Proxy
from support.released import TODAY
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

# The proxy's processes import this at their start. It resolves the name to the address in a file.
SITECUSTOMIZE = """
import pathlib, socket, uvloop

look_up = uvloop.Loop.getaddrinfo

async def getaddrinfo(loop, host, port, **options):
    if host == {name!r}:
        host = pathlib.Path({path!r}).read_text()
        if not host:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
    return await look_up(loop, host, port, **options)

uvloop.Loop.getaddrinfo = getaddrinfo
"""


def write_config(directory: Path, host: str, broker: int, listener: int) -> str:
    path = directory / "proxy.toml"
    path.write_text(f"""
        default = {{ backend = "b" }}
        backends.b = {{ datacenter = "dc", host = "{host}", port = {broker} }}
        listeners = [{{ address = "127.0.0.1", port = {listener} }}]
    """)
    return str(path)


@pytest.mark.parametrize("old_address", ["is silent", "has another program"])
async def test_the_proxy_follows_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old_address: str
) -> None:
    address = tmp_path / "address"
    address.write_text("127.0.0.2")
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE.format(name=NAME, path=str(address)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    port = free_port()
    async with Broker() as broker, contextlib.AsyncExitStack() as stack:
        file = write_config(tmp_path, NAME, broker.port, port)
        proxy = stack.enter_context(Proxy("--config", file, workers=2))
        address.write_text("127.0.0.1")
        if old_address == "is silent":
            stack.enter_context(silent(broker.port, "127.0.0.2"))
            await (await connect(port)).close()
        else:
            other = await asyncio.start_server(lambda _, end: end.close(), "127.0.0.2", broker.port)
            stack.callback(other.close)
            with pytest.raises(Closed):
                await connect(port)
        await until_async(lambda: "has a new address" in proxy.output)
        await until_async(lambda: "127.0.0.2" in proxy.output)
        async with asyncio.timeout(TIMEOUT):
            while f" 127.0.0.1:{broker.port}" not in await command(proxy, "BACKEND", "PRINT"):
                await asyncio.sleep(0.02)

        # Both workers have the new address, so they need no name server.
        address.write_text("")
        for client in await connected_to_both(proxy, port):
            assert await client.echoed()
            await client.close()


async def test_an_upgrade_and_a_downgrade_keep_the_backends(
    previous_release: Path, tmp_path: Path
) -> None:
    installed = tmp_path / "installed"
    installed.symlink_to(previous_release)
    file = write_config(tmp_path, "localhost", free_port(), free_port())
    with Proxy("--config", file, code=installed) as proxy:
        try:
            await command(proxy, "BACKEND", "ADD", "unsaved", "dc", "localhost", str(free_port()))
            before = await command(proxy, "BACKEND", "PRINT")
            for code in (TODAY, previous_release):
                installed.unlink()
                installed.symlink_to(code)
                await command(proxy, "RESTART")
                assert await command(proxy, "BACKEND", "PRINT") == before
                if code == TODAY:
                    backends = await asyncio.to_thread(proxy.json, "BACKEND", "PRINT")
                    assert [each.get("dns") for each in backends] == [None, False]
        finally:
            with contextlib.suppress(OSError):
                await said(proxy.socket, "EXIT")
            await until_async(lambda: not proxy.socket.exists())
