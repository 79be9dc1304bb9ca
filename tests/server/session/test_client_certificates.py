"""Metrics, page and log tell of clients' certificates that expire soon, until they are renewed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client.parser import text_string_to_metric_families

from ciphermq._common import limits
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import CatalogError
from ciphermq.identity.files import CERTIFICATE
from ciphermq.protocol.cmq2.frames import KeyPut, Status
from ciphermq.protocol.suites import Suite
from ciphermq.server.certificates import client_certificates
from ciphermq.server.settings.values import Address
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.queues.server_rig import Rig, http_client

pytestmark = pytest.mark.extended

ANYWHERE = {"address": Address("127.0.0.1", 0)}


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """The certificates of "sender" and "receiver" expire in five and six days."""
    made = make_deployment(
        tmp_path_factory.mktemp("expiring"), at_ms=now_ms() - 200 * DAY_MS, suite=Suite.X25519
    )
    made.add("fresh")
    for name, days in (("sender", 105), ("receiver", 106)):
        made.add(name, at_ms=now_ms() - 100 * DAY_MS, lifetime=days * limits.DAY)
    return made


@pytest.fixture
def deployment(template: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    monkeypatch.setattr(client_certificates, "_CATALOG_WAIT", 60)
    return template.copy(tmp_path / "deployment")


def renew(deployment: Deployment, name: str) -> None:
    """Give a client a new certificate for the same key."""
    key = deployment.load(name).certificate.public_key()
    certificate = deployment.authority.issue_client(name, key, now_ms=now_ms(), replace=True)
    (deployment.identity(name) / CERTIFICATE).write_bytes(certificate.public_bytes(Encoding.PEM))


async def get(rig: Rig, path: str) -> httpx.Response:
    async with http_client(rig.broker.server.web.where[1]) as client:
        return await client.get(path)


async def metric(rig: Rig, name: str, unit: float = limits.DAY) -> dict[str, int]:
    """A metric's rounded values by their label."""
    families = text_string_to_metric_families((await get(rig, "/metrics")).text)
    (family,) = (each for each in families if each.name == f"ciphermq_{name}")
    return {"".join(each.labels.values()): round(each.value / unit) for each in family.samples}


async def expiring(rig: Rig) -> list[str]:
    certificates = rig.broker.server.web.client_certificates
    await certificates.refresh()
    return [client.name for client in certificates.expiring()]


async def leave_all(rig: Rig) -> None:
    rig.broker.cut()
    await rig.broker.until(lambda broker: not broker.server.acceptor.connections)


async def test_senders_and_offline_receivers_are_reported(
    start: Callable, caplog: pytest.LogCaptureFixture
) -> None:
    rig: Rig = await start(http=ANYWHERE)
    assert "client_certificate" not in await metric(rig, "certificate_remaining_seconds")
    await rig.registered("receiver")
    await rig.broker.restart()
    await rig.broker.until(lambda _: "ciphermq identity renew receiver" in caplog.text)
    await rig.client("sender")
    await rig.client("fresh")
    status = await (await rig.client("admin")).ask(Status)
    assert [each.split()[4] for each in status["warnings"].values()] == ["sender", "receiver"]
    await leave_all(rig)
    days = {"sender": 5, "receiver": 6, "admin": 165, "fresh": 365}
    assert await metric(rig, "client_certificate_remaining_seconds") == days
    assert await metric(rig, "client_certificates_expiring", 1) == {"": 2}
    remaining = await metric(rig, "certificate_remaining_seconds")
    assert remaining["client_certificate"] == 5
    warnings = (await get(rig, "/view/overview")).json()["view"]["warnings"]
    assert ["renew sender`" in warnings[0], "renew receiver`" in warnings[1]] == [True, True]
    listed = (await get(rig, "/view/identities")).json()["view"]["tables"][0]["rows"]
    assert [row[:2] for row in listed] == [[name, "offline"] for name in days]


async def test_without_names_only_the_first_expiry_is_reported(start: Callable) -> None:
    rig: Rig = await start(http={**ANYWHERE, "names": False})
    await rig.client("sender")
    assert (await metric(rig, "certificate_remaining_seconds"))["client_certificate"] == 5
    assert await metric(rig, "client_certificate_remaining_seconds") == {}


async def test_a_renewal_ends_the_warning_once_the_old_certificate_is_not_used(
    start: Callable, deployment: Deployment
) -> None:
    rig: Rig = await start()
    old, receiver = await rig.client("sender"), await rig.registered("receiver")
    assert await expiring(rig) == ["sender", "receiver"]
    renew(deployment, "sender")
    await rig.client("sender")
    assert await expiring(rig) == ["sender", "receiver"], "a machine still has the old one"
    await old.leave()
    await rig.broker.until(lambda broker: broker.server.acceptor.connections == 2)
    assert await expiring(rig) == ["receiver"]
    renew(deployment, "receiver")
    await receiver.ask(KeyPut, record=deployment.load("receiver").make_key_record(now_ms()))
    assert await expiring(rig) == []


async def test_revoked_and_retired_clients_raise_no_alert(
    start: Callable, deployment: Deployment
) -> None:
    rig: Rig = await start(http=ANYWHERE)
    await rig.client("sender")
    await rig.registered("receiver")
    deployment.revoke("receiver")
    rig.broker.server.reread()
    await rig.broker.until(lambda broker: broker.server.acceptor.connections == 1)
    assert await expiring(rig) == ["sender"]
    rig.broker.clock_ahead_ms = 13 * DAY_MS
    assert await metric(rig, "client_certificate_remaining_seconds") == {"sender": -8}
    await leave_all(rig)
    assert "client_certificate" not in await metric(rig, "certificate_remaining_seconds")
    rig.broker.clock_ahead_ms = 11 * DAY_MS
    assert await expiring(rig) == ["sender"]


async def test_short_lived_certificates_raise_no_alert_while_they_are_renewed_in_time(
    start: Callable, deployment: Deployment
) -> None:
    rig: Rig = await start(http=ANYWHERE)
    for name, days in (("daily", 1), ("weekly", 7)):
        deployment.add(name, lifetime=days * limits.DAY)
        await rig.client(name)
    assert "client_certificate" not in await metric(rig, "certificate_remaining_seconds")
    rig.broker.clock_ahead_ms = 6 * DAY_MS
    assert await expiring(rig) == ["weekly"]


async def test_a_catalog_that_fails_or_hangs_stops_no_scrape(
    start: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig: Rig = await start(http=ANYWHERE)
    await rig.registered("receiver")
    await rig.broker.restart()
    assert await expiring(rig) == ["receiver"]

    async def fail() -> None:
        raise CatalogError("it is down")

    monkeypatch.setattr(client_certificates, "_CATALOG_WAIT", 0.01)
    for keys in (fail, asyncio.Event().wait):
        monkeypatch.setattr(rig.broker.catalog, "keys", keys)
        assert await metric(rig, "client_certificate_remaining_seconds") == {"receiver": 6}


async def test_the_clients_that_are_remembered_are_bounded(
    start: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_certificates, "MAX_CLIENTS", 2)
    rig: Rig = await start()
    for name in ("sender", "fresh", "receiver"):
        await rig.client(name)
        await leave_all(rig)
    known = await rig.broker.server.web.client_certificates.clients()
    assert [client.name for client in known] == ["fresh", "receiver"]
