"""A service is not ready while it can't use the hardware token that has its keys."""

from __future__ import annotations

import pytest
from pkcs11 import exceptions

from ciphermq import Service
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import outage_log
from ciphermq.deployment import Deployment
from ciphermq.identity import enrol
from ciphermq.identity.tokens import TokenPlan
from ciphermq.service import token_watch
from support.queues.services import bill, invoices, place
from support.security.faulty import put_between
from support.security.softhsm import PIN, make_softhsm
from support.waiting import until_async

pytestmark = pytest.mark.extended


@pytest.fixture
def faults(tmp_path, monkeypatch):
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    monkeypatch.setattr(limits, "TOKEN_POLL", 0.02)
    monkeypatch.setattr(token_watch, "_CHECK_INTERVAL", 0.02)
    return put_between(monkeypatch)


@pytest.fixture
async def vault(tmp_path, monkeypatch, faults, broker):
    """A running service whose sealing key is on a token."""
    hsm = make_softhsm(tmp_path / "hsm", monkeypatch)
    files = Deployment(broker.identity("admin").parent)
    enrol.create(
        files.identity("vault"),
        name="vault",
        url=broker.url,
        authority=files.open_authority(None),
        now_ms=now_ms(),
        plan=TokenPlan(token=hsm.token()),
    )
    service = Service("vault", database=tmp_path / "vault.db", identity=files.identity("vault"))
    service.on_start(lambda db: db.execute("CREATE TABLE invoices (id integer)"))
    service.handler(senders="shop")(bill)
    async with service.lifespan():
        await until_async(lambda: service.why_not_ready() is None)
        yield service


def misses_token(service):
    return "hardware token" in (service.why_not_ready() or "")


async def test_an_idle_service_is_not_ready_until_its_token_is_back(vault, faults):
    faults.always("*", exceptions.DeviceRemoved())
    await until_async(lambda: misses_token(vault))
    faults.mend()
    await until_async(lambda: vault.why_not_ready() is None)


async def test_a_service_is_not_ready_while_its_token_opens_no_message(
    vault, faults, shop, monkeypatch, caplog
):
    monkeypatch.setattr(outage_log, "REMINDER", 0)
    faults.always("derive_key", exceptions.DeviceRemoved())
    place(shop, 1, to="vault")
    await until_async(lambda: misses_token(vault))
    await until_async(lambda: caplog.text.count("the service is not ready") > 1)
    faults.mend()
    await until_async(lambda: invoices(vault) == [1] and vault.why_not_ready() is None)
