"""A client whose certificate is revoked reads nothing through a sealing proxy."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress

import pytest

from ciphermq.errors import IdentityError, SessionRefused
from ciphermq.proxy.model import ConsumeRule, SealingSettings
from ciphermq.proxy.sealing.service import SealingService
from ciphermq.testing.processes import free_port
from support.queues.deployment import make_deployment
from support.rabbit.amqp import Broker, Closed, connect
from support.rabbit.proxy import Proxy
from support.rabbit.sealed_amqp import Company
from support.waiting import until_async

CONSUME = ConsumeRule(vhost="/", queue="orders", rules=("orders",), senders=("shop",))


@pytest.fixture
def company(tmp_path):
    return Company(tmp_path)


def service_of(company):
    return SealingService(
        SealingSettings(
            identity=str(company.deployment.identity("billing")),
            keys=str(company.keys),
            consume=(CONSUME,),
            clients={"/": ("eve", "shop")},
        )
    )


async def is_admitted(service, identity):
    try:
        await service.check_certificate("/", identity.certificate, identity.name)
    except SessionRefused:
        return False
    return True


async def test_a_client_that_connects_before_the_first_look_at_the_keys_is_refused(company):
    stolen = company.deployment.load("eve")
    company.revoke("eve")
    service = service_of(company)
    early = asyncio.create_task(is_admitted(service, stolen))
    await asyncio.sleep(0)
    await service.refresh()
    assert not await early
    company.deployment.replace("eve")
    assert await is_admitted(service, company.deployment.load("eve"))


async def test_a_revocation_counts_although_the_crl_cant_be_stored(company, monkeypatch):
    def full_disk(*_):
        raise IdentityError("the disk is full")

    service, stolen = service_of(company), company.deployment.load("eve")
    await service.refresh()
    company.revoke("eve")
    monkeypatch.setattr("ciphermq.client.identity.identity.store_crl", full_disk)
    refusals = []
    await service.refresh(lambda: refusals.append(service.refusal_of("/", stolen.certificate)))
    assert [refusal.reply for refusal in refusals] == [403]


async def test_a_certificate_of_another_ca_is_admitted_with_one_warning(company, tmp_path, caplog):
    foreign = make_deployment(tmp_path / "other", clients=["eve"]).load("eve")
    company.revoke("eve")
    service = service_of(company)
    await service.refresh()
    assert await is_admitted(service, company.deployment.load("shop"))
    assert not caplog.messages
    assert [await is_admitted(service, foreign) for _ in range(2)] == [True, True]
    assert ["eve" in line for line in caplog.messages] == [True]


@pytest.mark.extended
async def test_a_new_crl_ends_the_open_sessions_of_the_revoked_certificate_only(company):
    deployment = company.deployment
    contexts = {}
    for name in ("eve", "shop"):
        contexts[name] = context = ssl.create_default_context(cafile=deployment.ca_dir / "ca.crt")
        directory = deployment.identity(name)
        context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    async with Broker() as broker:
        with Proxy(workers=2) as proxy:
            proxy("BACKEND", "ADD", "rabbit", "dc", "127.0.0.1", str(broker.port))
            proxy("FARM", "ADD", "main", "round-robin", "rabbit")
            proxy("MAP", "DEFAULT", "main")
            proxy("TLS", "INGRESS", "CERT_CHAIN_FILE", str(deployment.server_dir / "server.crt"))
            proxy("TLS", "INGRESS", "KEY_FILE", str(deployment.server_dir / "server.key"))
            proxy("TLS", "INGRESS", "CA_CERT_FILE", str(deployment.ca_dir / "ca.crt"))
            proxy("TLS", "INGRESS", "VERIFY_MODE", "PEER")
            proxy("LISTEN", "START_SECURE", str(port := free_port()))
            proxy("SEAL", "IDENTITY", str(deployment.identity("billing")), str(company.keys))
            proxy("SEAL", "CONSUME", "/", "orders", "orders", "shop")
            clients = [
                await connect(port, vhost, ssl=context)
                for context in contexts.values()
                for vhost in ("/", "/", "/", "unsealed")
            ]

            company.revoke("eve")
            # A rule for another virtual host makes the workers look at the keys without delay.
            proxy("SEAL", "CONSUME", "other", "orders", "orders", "shop")

            def names():
                return [session["certificateName"] for session in proxy.json("CONN")]

            await until_async(lambda: "eve" not in names())
            assert names() == ["shop"] * 4
            for client in clients[:4]:
                with suppress(OSError):
                    assert await client.reader.read() == b""
            with pytest.raises(Closed, match="revoked") as refused:
                await connect(port, ssl=contexts["eve"])
            assert refused.value.reply == 403
            for client in [*clients, await connect(port, ssl=contexts["shop"])]:
                client.drop()
