"""An installed proxy of the previous release is upgraded while it runs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from proxy.helpers.running import children, command, route, said
from support.rabbit.amqp import Broker, connect
from support.rabbit.proxy import Proxy
from support.released import RELEASE_2_0, RELEASE_2_2, TODAY, source_of
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


class Installation:
    """Imitates ``pip install --upgrade``: different code appears at the same path."""

    def __init__(self, path: Path, code: Path) -> None:
        self.path = path
        path.symlink_to(code)

    def upgrade(self) -> None:
        self.path.unlink()
        self.path.symlink_to(TODAY)


@pytest.fixture
def installation(previous_release: Path, tmp_path: Path) -> Installation:
    return Installation(tmp_path / "installed", previous_release)


@pytest.fixture
async def proxy(installation: Installation) -> AsyncIterator[Proxy]:
    """Run a released proxy. Stop it through its control socket, whichever process owns that."""
    with Proxy("--handover-drain", "60", workers=2, code=installation.path) as proxy:
        try:
            yield proxy
        finally:
            with contextlib.suppress(OSError):
                await said(proxy.socket, "EXIT")
            await until_async(lambda: not proxy.socket.exists())


async def test_a_client_stays_connected_through_an_upgrade(
    proxy: Proxy, installation: Installation
) -> None:
    async with Broker() as broker:
        port = await asyncio.to_thread(route, proxy, broker)
        await command(proxy, "TIMEOUT", "SET", "drain", "0.5")
        old = await connect(port)
        (before,) = await asyncio.to_thread(proxy.json, "CONN")
        installation.upgrade()
        assert await command(proxy, "RESTART") == ""
        assert await old.echoed()
        new = await connect(port)
        assert await new.echoed()
        # The current proxy lists and controls the sessions that the released one still has.
        sessions = await asyncio.to_thread(proxy.json, "CONN")
        assert [each["vhost"] for each in sessions] == ["/", "/"]
        assert sessions[0]["id"] == before["id"]
        await command(proxy, "VHOST", "PAUSE", "/")
        await command(proxy, "VHOST", "UNPAUSE", "/")
        assert await old.closed()
        assert await new.closed()
        assert await asyncio.to_thread(proxy.process.wait, TIMEOUT) == 0


async def test_a_worker_that_dies_is_replaced_by_one_of_today(
    proxy: Proxy, installation: Installation
) -> None:
    async with Broker() as broker:
        port = await asyncio.to_thread(route, proxy, broker)
        installation.upgrade()
        workers = children(proxy.process.pid)
        for worker in workers:
            os.kill(worker, signal.SIGKILL)
        await until_async(lambda: len(set(children(proxy.process.pid)) - set(workers)) == 2)
        client = await connect(port)
        assert await client.echoed()
        assert len(await asyncio.to_thread(proxy.json, "CONN")) == 1
        await client.close()


@pytest.mark.parametrize("release", [RELEASE_2_0, RELEASE_2_2], ids=["2.0.0", "2.2.0"])
async def test_a_proxy_that_is_too_old_is_told_to_upgrade_and_goes_on(
    release: str, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    installation = Installation(tmp_path / "installed", source_of(release, tmp_path_factory))
    async with Broker() as broker:
        with Proxy(workers=2, code=installation.path) as proxy:
            port = await asyncio.to_thread(route, proxy, broker)
            installation.upgrade()
            assert "did not replace" in await said(proxy.socket, "RESTART")
            await until_async(lambda: "3.0.0" in proxy.output)
            assert await (await connect(port)).echoed()

            if release == RELEASE_2_0:
                os.kill(children(proxy.process.pid)[0], signal.SIGKILL)
                await until_async(lambda: "too old for the workers" in proxy.output)


_PACKAGE = '''
from collections.abc import Sequence

from ciphermq.proxy.model import Backend
from ciphermq.proxy.selectors import Asking


class NightShift:
    """Vhosts of batch jobs begin at the end of the farm, all others at its beginning."""

    def __init__(self, start: int) -> None:
        """`start` is the worker's number, so that workers need not all begin alike."""

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        """The same backends, the one to try first in front."""
        return backends[::-1] if asking.vhost.startswith("batch") else backends


class SpareLast:
    """Brokers whose names begin with "spare" are for when all others are down."""

    def tier(self, backend: Backend, datacenter: str) -> int:
        """Lower is better."""
        return int(backend.name.startswith("spare"))
'''
"""The extensions, written as the released documentation shows them."""

_ENTRY_POINTS = """
[ciphermq.proxy.selectors]
night-shift = my_package:NightShift

[ciphermq.proxy.partitions]
spare-last = my_package:SpareLast
"""


async def test_plug_ins_that_were_written_for_it_are_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    about = tmp_path / "my_package-1.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: my-package\nVersion: 1\n")
    (about / "entry_points.txt").write_text(_ENTRY_POINTS)
    (tmp_path / "my_package.py").write_text(_PACKAGE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    async with Broker() as one, Broker() as other, Broker() as spare:
        with Proxy() as proxy:
            names = {"one": one, "other": other, "spare1": spare}
            for name, broker in names.items():
                await command(proxy, "BACKEND", "ADD", name, "dc", "127.0.0.1", str(broker.port))
            await command(proxy, "FARM", "ADD", "main", "night-shift", *names)
            await command(proxy, "FARM", "PARTITION", "main", "spare-last")
            port = await asyncio.to_thread(proxy.listen)
            for vhost, first in (("/", one), ("batch", other)):
                await command(proxy, "MAP", "FARM", vhost, "main")
                await (await connect(port, vhost)).close()
                assert len(first.opened) == 1
            assert not spare.opened
            assert "night-shift" not in proxy.output
