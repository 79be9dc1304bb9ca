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
from support.rabbit.amqp import Broker, Closed, Connection, connect, read_method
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
    monkeypatch.setattr("ciphermq.identity.identity.store_crl", full_disk)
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


async def test_a_client_admitted_during_an_outage_is_refused_at_the_first_fetch(company, caplog):
    stolen = company.deployment.load("eve")
    company.revoke("eve")
    crl = company.keys / "crl.pem"
    aside = crl.rename(company.keys / "aside")
    crl.mkdir()  # reading the CRL fails now
    service, refusals = service_of(company), []

    def check_open_session():
        refusals.append(service.refusal_of("/", stolen.certificate))

    await service.refresh(check_open_session)
    caplog.clear()
    assert [await is_admitted(service, stolen) for _ in range(2)] == [True, True]
    assert ["stored CRL" in line and "eve" in line for line in caplog.messages] == [True]

    crl.rmdir()
    aside.rename(crl)
    await service.refresh(check_open_session)
    assert [refusal and refusal.reply for refusal in refusals] == [None, 403]
    caplog.clear()
    assert await is_admitted(service, company.deployment.load("shop"))
    assert not caplog.messages


def tls_contexts(deployment, *names):
    contexts = {}
    for name in names:
        contexts[name] = context = ssl.create_default_context(cafile=deployment.ca_dir / "ca.crt")
        directory = deployment.identity(name)
        context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return contexts


def start_sealing(proxy, broker, company, *listener_options):
    """Let `proxy` open billing's messages for clients with certificates, and return its port."""
    deployment = company.deployment
    proxy("BACKEND", "ADD", "rabbit", "dc", "127.0.0.1", str(broker.port))
    proxy("FARM", "ADD", "main", "round-robin", "rabbit")
    proxy("MAP", "DEFAULT", "main")
    proxy("TLS", "INGRESS", "CERT_CHAIN_FILE", str(deployment.server_dir / "server.crt"))
    proxy("TLS", "INGRESS", "KEY_FILE", str(deployment.server_dir / "server.key"))
    proxy("TLS", "INGRESS", "CA_CERT_FILE", str(deployment.ca_dir / "ca.crt"))
    proxy("TLS", "INGRESS", "VERIFY_MODE", "PEER")
    proxy("LISTEN", "START_SECURE", str(port := free_port()), *listener_options)
    proxy("SEAL", "IDENTITY", str(deployment.identity("billing")), str(company.keys))
    proxy("SEAL", "CONSUME", "/", "orders", "orders", "shop")
    return port


@pytest.mark.extended
async def test_a_client_that_seal_client_admits_is_shut_out_by_a_crl_or_by_delete(company):
    contexts = tls_contexts(company.deployment, "eve", "shop")
    async with Broker() as broker:
        with Proxy(workers=1) as proxy:
            # Behind a load balancer, no client counts as a program on the proxy's own machine.
            port = start_sealing(proxy, broker, company, "PROXY")
            proxy("TIMEOUT", "SET", "close_ok", "0.5")

            async def enter(name):
                header = b"PROXY TCP4 192.0.2.7 198.51.100.1 50000 5671\r\n"
                return await connect(port, ssl=contexts[name], proxy_header=header)

            async def check_refused(name, reason):
                with pytest.raises(Closed, match=reason) as refused:
                    await enter(name)
                assert refused.value.reply == 403

            def names():
                return [session["certificateName"] for session in proxy.json("CONN")]

            await check_refused("eve", "SEAL CLIENT")
            for name in contexts:
                proxy("SEAL", "CLIENT", "ADD", "/", name)
            eve, shop = await enter("eve"), await enter("shop")

            company.revoke("eve")
            # A rule for another virtual host makes the worker look at the keys without delay.
            proxy("SEAL", "CONSUME", "other", "orders", "orders", "shop")
            await until_async(lambda: names() == ["shop"])
            await check_refused("eve", "revoked")

            # The session must end although its client, like a thief, doesn't answer the Close.
            proxy("SEAL", "CLIENT", "DELETE", "/", "shop")
            assert isinstance(await read_method(shop.reader), Connection.Close)
            await check_refused("shop", "SEAL CLIENT")
            await until_async(lambda: names() == [])
            eve.drop()
            shop.drop()


@pytest.mark.extended
async def test_a_new_crl_ends_the_open_sessions_of_the_revoked_certificate_only(company):
    contexts = tls_contexts(company.deployment, "eve", "shop")
    async with Broker() as broker:
        with Proxy(workers=2) as proxy:
            port = start_sealing(proxy, broker, company)
            proxy("SEAL", "STRICT", "OFF")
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
