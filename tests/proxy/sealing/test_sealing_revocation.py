"""A revocation counts at once in a sealing proxy's open sessions."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq.client.identity import files
from ciphermq.errors import CipherMQError, SenderRevoked
from support.sealed_amqp import Company
from support.sealed_session import Session, body_of, deliver, publish, reason, refusal


@pytest.fixture
def company(tmp_path: Path) -> Company:
    return Company(tmp_path)


def test_a_revocation_while_a_body_is_under_way(company: Company) -> None:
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
