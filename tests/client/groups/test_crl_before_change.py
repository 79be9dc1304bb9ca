"""A group's owner looks for a new CRL before a change, and goes on if that look fails."""

from __future__ import annotations

import pytest

from ciphermq.client import Client
from ciphermq.client.connection import crl_updates
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.identity import files
from ciphermq.errors import ConnectionLost, Unavailable, WaitTimeout
from ciphermq.protocol.cmq2.frames import CrlGet
from client.groups.test_group_log import carol, keys_of
from client.groups.test_owner_copies import copy_of_alice, dropping
from client.groups.test_running_owner import GROUP, registered
from support.queues.broker import Broker
from support.queues.deployment import Deployment, now_ms

pytestmark = pytest.mark.extended

__all__ = ["carol", "copy_of_alice"]


@pytest.fixture(autouse=True)
def no_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the regular poll from bringing the CRL during a slow test."""
    monkeypatch.setattr(crl_updates, "CRL_POLL", 3600.0)


async def revoke_at_broker(deployment: Deployment, broker: Broker, client: Client) -> None:
    serial = client.identity.certificate.serial_number
    crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[serial])
    await broker.server._tls.adopt([crl])


async def test_the_repair_of_a_fork_gives_a_revoked_member_no_key(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client, carol: Client, copy_of_alice
) -> None:
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP, ["bob", "carol"])
    stale = await copy_of_alice()
    with dropping(broker):
        await alice.groups.remove(GROUP, "bob")
    fork = await stale.groups.renew(GROUP)
    assert fork.clients == ("alice", "bob", "carol")
    await revoke_at_broker(deployment, broker, carol)

    await alice.groups.keep()

    repaired = await registered(broker)
    assert repaired.clients == ("alice", "carol")
    assert not keys_of(carol, repaired)


async def test_the_changed_key_of_a_revoked_member_gets_no_group_key(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client
) -> None:
    await alice._context.maintenance.started()
    first = await alice.groups.create(GROUP, ["bob"])
    await bob.rotate_key()
    await revoke_at_broker(deployment, broker, bob)

    renewed = await alice.groups.renew(GROUP)

    assert not keys_of(bob, renewed)
    assert renewed.public_key != first.public_key


@pytest.mark.parametrize("error", [Unavailable, ConnectionLost, WaitTimeout])
async def test_a_change_succeeds_if_the_request_for_a_crl_fails(
    alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP)
    send = BrokerConnection.request
    failed = []

    async def request(connection, kind, **members):
        if kind is CrlGet:
            failed.append(kind)
            raise error("no CRL now")
        return await send(connection, kind, **members)

    monkeypatch.setattr(BrokerConnection, "request", request)

    added = await alice.groups.add(GROUP, "bob")

    assert failed
    assert added.public_key in keys_of(bob, added)


async def test_a_change_uses_the_brokers_crl_if_the_directory_has_a_damaged_file(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client
) -> None:
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP, ["bob"])
    (alice.identity.path / files.CERTIFICATE).write_text("damaged")
    await revoke_at_broker(deployment, broker, bob)

    renewed = await alice.groups.renew(GROUP)

    assert not keys_of(bob, renewed)
