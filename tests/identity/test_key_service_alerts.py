"""A key service that fails under running processes raises alerts, and their traffic goes on."""

from __future__ import annotations

import asyncio
import logging
import shutil
from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq._common import key_service, key_service_watch
from ciphermq._common.key_service_watch import KeyServiceWatch
from ciphermq.cli.common.connecting import load_identity
from ciphermq.cli.common.connection_options import ConnectionOptions
from ciphermq.client import maintenance
from ciphermq.server.assembly import assemble
from ciphermq.server.monitoring.metrics import client_alerts
from ciphermq.server.settings import load_server_settings
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.queues.server_rig import http_client
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

COMMAND = "CIPHERMQ_PASSPHRASE_COMMAND"


@pytest.fixture(autouse=True)
def short_hours(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "MAINTENANCE_INTERVAL", 0.1)
    monkeypatch.setattr(key_service_watch, "KEY_SERVICE_CHECK", 0.1)
    monkeypatch.setattr(key_service_watch, "KEY_SERVICE_RETRY", 0.01)


@pytest.mark.parametrize("variable", [COMMAND, key_service.POSTGRES_PASSWORD_COMMAND])
async def test_a_client_alerts_for_as_long_as_its_command_fails(
    deployment: Deployment,
    broker: Broker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    variable: str,
) -> None:
    carol = deployment.add("carol", passphrase="open sesame")
    (secret := tmp_path / "secret").write_text("open sesame")
    monkeypatch.setenv(COMMAND, "echo open sesame")
    monkeypatch.setenv(variable, f"cat {secret}")

    def alerts() -> object:
        return client_alerts(broker.server.context, names=True)

    async with connect(broker.url, identity=carol) as client:
        await client.register_key()
        secret.unlink()
        await until_async(lambda: alerts() == [(("key_service", "carol"), 1)])
        await client.sender("carol").send(b"goes on")
        async with client.receiver(limit=1) as messages:
            assert [each.payload async for each in messages] == [b"goes on"]
        secret.write_text("open sesame")
        await until_async(lambda: alerts() == [])
    assert any(
        each.levelno == logging.ERROR and variable in str(vars(each)) for each in caplog.records
    )
    assert "sesame" not in str([vars(each) for each in caplog.records])


async def test_a_client_with_short_certificates_runs_its_command_only_every_hour(
    deployment: Deployment, broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its other checks come twelve times in its certificate's life."""
    monkeypatch.setattr(key_service_watch, "KEY_SERVICE_CHECK", 3600.0)
    monkeypatch.setenv(COMMAND, f"echo run >> {tmp_path / 'runs'}; echo open sesame")
    rounds = asyncio.Semaphore(0)

    async def count() -> None:
        rounds.release()

    carol = deployment.add("carol", passphrase="open sesame")
    async with connect(broker.url, identity=carol) as client, asyncio.timeout(TIMEOUT):
        client._context.maintenance.schedule.jobs.append(
            maintenance.Job("count", maintenance.Trigger.HOURLY, count)
        )
        for _ in range(2):
            await rounds.acquire()
    assert (tmp_path / "runs").read_text() == "run\n"


async def test_only_a_command_that_has_opened_the_identity_is_checked(
    deployment: Deployment, broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    carol = deployment.add("carol", passphrase="open sesame")
    (file := tmp_path / "passphrase").write_text("open sesame")
    monkeypatch.setenv(COMMAND, "echo open sesame")
    for path, given, checked in [
        (carol, None, [COMMAND]),
        (carol, file, []),
        (deployment.identity("alice"), None, []),
    ]:
        access = ConnectionOptions(str(path), None, None, given, TIMEOUT)
        assert list(load_identity(access).key_commands) == checked
        phrase = given and given.read_text()
        async with connect(broker.url, identity=path, passphrase=phrase) as client:
            assert list(client.identity.key_commands) == checked
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "open sesame")
    assert not load_identity(ConnectionOptions(str(carol), None, None, None, TIMEOUT)).key_commands


async def test_a_broker_alerts_for_as_long_as_its_command_fails(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = shutil.copy(deployment.server_dir / "at-rest.key", tmp_path / "key")
    monkeypatch.setenv("CIPHERMQ_STORAGE__AT_REST_KEY_PATH", "")
    monkeypatch.setenv("CIPHERMQ_STORAGE__AT_REST_KEY_COMMAND", f"cat {key}")
    monkeypatch.setenv("CIPHERMQ_ENGINE__PASSWORD_COMMAND", "false")  # this engine needs none
    monkeypatch.setenv("CIPHERMQ_HTTP__ADDRESS", "127.0.0.1:0")
    server = assemble(load_server_settings(deployment.config), None, None)
    await server.start()
    try:
        assert server.web.where is not None
        async with http_client(server.web.where[1]) as page:

            async def samples() -> list[str]:
                lines = (await page.get("/metrics")).text.splitlines()
                return [each for each in lines if each.startswith("ciphermq_key_service")]

            def warns() -> bool:
                return "at_rest_key_command" in str(server.status().get("warnings"))

            sample = 'ciphermq_key_service_available{setting="storage.at_rest_key_command"}'
            assert await samples() == [f"{sample} 1.0"]
            away = key.rename(tmp_path / "away")
            await until_async(warns)
            assert await samples() == [f"{sample} 0.0"]
            assert (await page.get("/health/ready")).status_code == 200
            away.rename(key)
            await until_async(lambda: not warns())
            assert await samples() == [f"{sample} 1.0"]
    finally:
        await server.stop()


async def test_one_failure_raises_no_alert(tmp_path: Path) -> None:
    ran = tmp_path / "ran"
    assert await KeyServiceWatch({"x": f"cat {ran} || echo secret > {ran}"}).check()
    assert ran.exists()
