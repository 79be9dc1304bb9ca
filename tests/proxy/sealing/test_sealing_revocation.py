"""A revocation, or a removal from a group, counts at once in a sealing proxy's open sessions."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

import ciphermq.sync
from ciphermq import amqp
from ciphermq.amqp.records import export_records
from ciphermq.errors import CipherMQError, KeyMissing, SenderNotAllowed, SenderRevoked
from ciphermq.identity import files
from ciphermq.proxy.model import SealingSettings
from ciphermq.proxy.sealing.service import SealingService
from support.queues.background import background_broker
from support.rabbit.sealed_amqp import Company
from support.rabbit.sealed_session import Session, body_of, deliver, publish, reason, refusal


@pytest.fixture
def company(tmp_path: Path) -> Company:
    return Company(tmp_path)


def test_a_revocation_stops_a_half_published_message(company: Company) -> None:
    shop = Session(company, "shop")
    assert body_of(shop.client(publish() * 3))
    message = publish()
    shop.client(message[:-3])
    company.revoke("billing")
    shop.directory.refresh()
    assert not body_of(shop.client(message[-3:]))
    assert reason(shop.to_client()).startswith("406 ")


def test_a_running_consumer_refuses_a_sender_that_is_revoked(company: Company) -> None:
    billing, sealer = Session(company, "billing"), company.sealer()
    billing.consume("billing")
    message = deliver(sealer.seal(b"1", exchange="orders", routing_key="eu").body)
    assert body_of(billing.broker(message * 4)) == b"1111"
    company.revoke("shop")
    billing.directory.refresh()
    assert billing.broker(message) == b""
    assert refusal(billing) == SenderRevoked.code


def test_a_damaged_certificate_delays_no_revocation(company: Company) -> None:
    shop = Session(company, "shop")
    assert body_of(shop.client(publish()))
    company.revoke("billing")
    (shop.directory.identity.path / files.CERTIFICATE).write_text("half a copy")
    with pytest.raises(CipherMQError):
        shop.directory.refresh()
    assert not body_of(shop.client(publish()))


@pytest.fixture
def remove_eve(company):
    """Makes two groups with eve, and gives a function that removes her from both."""
    deployment = company.deployment
    groups = ("billing/other", "billing/team")
    with background_broker(deployment) as broker:
        with ciphermq.sync.connect(broker.url, identity=deployment.identity("eve")) as eve:
            eve.register_key()
        with ciphermq.sync.connect(broker.url, identity=deployment.identity("billing")) as owner:
            owner.register_key()
            for group in groups:
                owner.groups.create(group, ["eve"])
            export_records(deployment.load("billing"), company.keys)
            for group in groups:
                owner.groups.remove(group, "eve")
    return lambda: export_records(deployment.load("billing"), company.keys)


@pytest.mark.extended
@pytest.mark.parametrize("other_record", ["new", "missing", "damaged"])
def test_a_removal_from_a_group_counts_after_one_refresh(
    company, remove_eve, tmp_path, other_record
):
    identity = str(company.deployment.identity("shop"))
    proxy = SealingService(SealingSettings(identity=identity, keys=str(company.keys)))
    proxy.directory.keys(["billing/other"])
    sealer = amqp.AmqpSealer("orders", identity, "billing/team", keys=proxy.directory)
    opener = amqp.AmqpOpener(identity, rules="orders", senders="billing/team", keys=proxy.directory)
    old_keys = shutil.copytree(company.keys, tmp_path / "old keys")
    eve = amqp.AmqpOpener(
        company.deployment.identity("eve"), rules="orders", senders="shop", keys=old_keys
    )
    from_eve = company.sealer("eve", "shop")
    assert eve.open(sealer.seal(b"1").body).body == opener.open(from_eve.seal(b"1").body).body
    data_key = sealer.key
    asyncio.run(proxy.refresh())
    assert sealer.key is data_key

    remove_eve()
    if other_record == "missing":
        (company.keys / "billing/other.pem").unlink()
    elif other_record == "damaged":
        (company.keys / "billing/other.pem").write_text("half a copy")
    asyncio.run(proxy.refresh())
    later = sealer.seal(b"2").body
    assert company.opener().open(later).body == b"2"
    with pytest.raises(KeyMissing):
        eve.open(later)
    with pytest.raises(SenderNotAllowed):
        opener.open(from_eve.seal(b"2").body)
