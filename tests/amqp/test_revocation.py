"""A revocation takes effect as soon as a sender or consumer knows it, whatever is cached."""

from __future__ import annotations

import time
from pathlib import Path
from unittest.mock import Mock

import pytest

import ciphermq.sync
from ciphermq import amqp
from ciphermq._common import clock, limits
from ciphermq.amqp.directory import Directory
from ciphermq.amqp.records import FolderRecords, export_records
from ciphermq.errors import (
    ConnectFailed,
    KeyRecordRevoked,
    NotForThisReceiver,
    SenderRevoked,
    StoreError,
    UnknownReceiver,
)
from support.queues.background import background_broker
from support.rabbit.sealed_amqp import Company


class Source(FolderRecords):
    """A folder whose records can be made unavailable."""

    available = True

    def record(self, name: str) -> bytes:
        if not self.available:
            raise ConnectFailed("503")
        return super().record(name)


@pytest.fixture
def company(tmp_path: Path) -> Company:
    return Company(tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize("cache_lifetime", [0, 300])
@pytest.mark.parametrize("available", [False, True])
def test_nothing_is_sealed_to_a_cached_key_that_is_revoked(
    company: Company, monkeypatch: pytest.MonkeyPatch, available: bool, cache_lifetime: int
) -> None:
    source = Source(company.keys)
    directory = Directory(company.deployment.load("shop"), source)
    to_billing, to_eve = (
        amqp.AmqpSealer("orders", directory.identity, name, keys=directory)
        for name in ("billing", "eve")
    )
    to_billing.seal(b"before")
    to_eve.seal(b"before")
    company.revoke("billing")
    directory.refresh()
    source.available = available
    monkeypatch.setattr(limits, "KEY_CACHE_LIFETIME", cache_lifetime)
    with pytest.raises(KeyRecordRevoked):
        to_billing.seal(b"after")
    assert company.opener("eve").open(to_eve.seal(b"after").body).body == b"after"


def test_a_record_ages_while_the_machine_is_suspended(
    company: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = Mock(wraps=FolderRecords(company.keys))
    directory = Directory(company.deployment.load("shop"), source)
    for _ in range(2):
        directory._get("billing")
    assert source.record.call_count == 1
    suspended = Mock(wraps=time)
    suspended.clock_gettime_ns = lambda which: time.clock_gettime_ns(which) + 3600 * 10**9
    monkeypatch.setattr(clock, "source", suspended)
    directory._get("billing")
    assert source.record.call_count == 2


def test_a_crl_counts_that_another_user_of_the_identity_has_installed(company: Company) -> None:
    identity = company.deployment.load("shop")
    sealer = amqp.AmqpSealer("orders", identity, "billing", keys=company.keys)
    opener = amqp.AmqpOpener(identity, rules="orders", senders="billing", keys=company.keys)
    reply = company.sealer("billing", "shop").seal(b"1").body
    sealer.seal(opener.open(reply).body)
    identity.install_crl(*company.revoke("billing"))
    with pytest.raises(KeyRecordRevoked):
        sealer.seal(b"2")
    with pytest.raises(SenderRevoked):
        opener.open(reply)


def test_a_crl_file_is_read_whole_or_reported(company: Company) -> None:
    crls, path = company.revoke("billing"), company.keys / "crl.pem"
    path.write_bytes(b"# comment\n" * (limits.MAX_GROUP_FILE // 5) + path.read_bytes())
    assert FolderRecords(company.keys).revocation_lists() == crls
    path.write_bytes(crls[0])  # DER
    with pytest.raises(StoreError):
        FolderRecords(company.keys).revocation_lists()


def make_group(company: Company, owner: str, *members: str) -> str:
    deployment = company.deployment
    with background_broker(deployment) as broker:
        for name in (*members, owner):
            with ciphermq.sync.connect(broker.url, identity=deployment.identity(name)) as client:
                client.register_key()
                if name == owner:
                    client.groups.create(f"{owner}/team", members)
    export_records(deployment.load(owner), company.keys)
    return f"{owner}/team"


@pytest.mark.extended
def test_nothing_is_sealed_to_a_group_key_that_a_revoked_member_has(company: Company) -> None:
    group = make_group(company, "billing", "eve")
    before = company.sealer(to=group).seal(b"before").body
    company.revoke("eve")
    with pytest.raises(KeyRecordRevoked):
        company.sealer(to=group).seal(b"after")
    assert company.opener().open(before).body == b"before"


@pytest.mark.extended
def test_only_a_members_missing_record_stops_a_consumer(company: Company) -> None:
    """RabbitMQ can put a message for any group into any queue."""
    group = make_group(company, "eve", "shop")
    body = company.sealer(to=group).seal(b"1").body
    assert company.opener("shop").open(body).body == b"1"
    company.revoke("eve")
    with pytest.raises(NotForThisReceiver):
        company.opener("billing").open(body)
    with pytest.raises(KeyRecordRevoked):
        company.opener("shop").open(body)
    (company.keys / f"{group}.pem").unlink()
    with pytest.raises(NotForThisReceiver):
        company.opener("billing").open(body)
    with pytest.raises(UnknownReceiver):
        company.opener("shop").open(body)
