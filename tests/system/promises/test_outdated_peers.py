"""A client or a broker that is older than the previous release is refused, and told to upgrade."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq.client.connection import broker_connection
from ciphermq.errors import PreconditionFailed, ProtocolNotOffered
from ciphermq.server.sessions import session
from ciphermq.testing.processes import CommandProcess, free_port
from support.queues.broker import running_broker
from support.queues.deployment import Deployment, make_deployment
from support.released import RELEASE_2_2, environment, source_of
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
def deployment(tmp_path: Path) -> Deployment:
    return make_deployment(tmp_path / "deployment", ["bob"])


@pytest.mark.parametrize(
    ("side", "error"), [(broker_connection, PreconditionFailed), (session, ProtocolNotOffered)]
)
async def test_only_outdated_releases_of_ciphermq_are_refused(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, side: object, error: type[Exception]
) -> None:
    bob = deployment.load("bob")
    async with running_broker(deployment) as broker:
        for version in ("2.0.0.dev0", "2.0.0b7", "2.2.0", "2.10.0"):
            monkeypatch.setattr(side, "SOFTWARE", f"ciphermq/{version}")
            with pytest.raises(error, match=f"{version[:3]}.*upgrade"):
                await connect(broker.url, identity=bob, wait=TIMEOUT)
        for software in ("ciphermq/3.0.0", "ciphermq/10.0.0", "ciphermq-go/0.1", "ciphermq/", ""):
            monkeypatch.setattr(side, "SOFTWARE", software)
            async with connect(broker.url, identity=bob) as client:
                await client.register_key()


async def test_a_client_of_2_2_exits_with_the_advice(
    deployment: Deployment, tmp_path_factory: pytest.TempPathFactory
) -> None:
    old = environment(source_of(RELEASE_2_2, tmp_path_factory))
    async with running_broker(deployment) as broker:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "ciphermq", "receive", "--wait", "1", "--url", broker.url),
            *("--identity", deployment.identity("bob")),
            env=old,
            stderr=asyncio.subprocess.PIPE,
        )
        _, said = await process.communicate()
    assert process.returncode
    assert "upgrade the client" in " ".join(said.decode().split())


@pytest.mark.long
async def test_a_broker_of_2_2_is_refused_unless_another_server_is_current(
    deployment: Deployment, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    port, bob = free_port(), deployment.load("bob")
    settings = {
        "PYTHONPATH": str(source_of(RELEASE_2_2, tmp_path_factory)),
        "CIPHERMQ_SERVER__ADDRESS": f"127.0.0.1:{port}",
        "CIPHERMQ_HTTP__ADDRESS": "",
        "CIPHERMQ_STORAGE__DIRECTORY": str(tmp_path / "old"),
    }
    words = ["server", "--config", str(deployment.config)]
    old = CommandProcess("server", words, log=tmp_path / "log", environment=settings)
    try:
        old.wait_for("ciphermq ready on", TIMEOUT)
        url = f"cmq://127.0.0.1:{port}"
        with pytest.raises(ProtocolNotOffered, match="upgrade the broker"):
            await connect(url, identity=bob, wait=TIMEOUT)
        async with running_broker(deployment) as broker:
            for _ in range(8):  # the servers are tried in a random order
                async with connect(f"{url},{broker.url}", identity=bob) as client:
                    await client.register_key()
    finally:
        old.kill()
