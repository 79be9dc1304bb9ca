"""A group's owner looks for a new CRL before a change, and goes on if that look fails."""

from __future__ import annotations

import asyncio
import os

import pytest

from ciphermq import Client
from ciphermq.client.connection import broker_crls, crl_updates
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.client.groups import Groups
from ciphermq.errors import ConnectionLost, KeyRecordRevoked, Unavailable, WaitTimeout
from ciphermq.identity import enrol, files
from ciphermq.protocol.cmq2.frames import CrlGet
from client.groups.test_group_log import carol, keys_of
from client.groups.test_owner_copies import copy_of_alice, dropping
from client.groups.test_running_owner import GROUP, registered
from support.queues.broker import Broker
from support.queues.clients import set_timeouts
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


@pytest.mark.parametrize("has_crl", ["broker", "directory"])
async def test_a_record_of_a_revoked_copy_is_not_signed_anew(
    deployment: Deployment,
    broker: Broker,
    alice: Client,
    bob: Client,
    copy_of_alice,
    monkeypatch: pytest.MonkeyPatch,
    has_crl: str,
) -> None:
    async def leave_the_groups(self, *, starting=False) -> None:
        """Keep the owner from signing a record before the thief does."""

    await alice._context.maintenance.started()
    await alice.groups.create(GROUP)
    thief = await copy_of_alice()
    await alice.close()
    enrol.renew_with_new_key(
        alice.identity.path, authority=deployment.authority, now_ms=now_ms(), passphrase=None
    )
    monkeypatch.setattr(Groups, "keep", leave_the_groups)
    owner = await copy_of_alice(alice.identity.path)
    forged = await thief.groups.add(GROUP, "bob")
    await thief.close()
    if has_crl == "broker":
        await revoke_at_broker(deployment, broker, thief)
    else:
        stolen = thief.identity.certificate.serial_number
        crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[stolen])
        deployment.load("alice").install_crl(crl.der)

    with pytest.raises(KeyRecordRevoked, match="has signed the newest record"):
        await owner.groups.renew(GROUP)

    assert (await registered(broker)).version == forged.version


async def test_a_missing_file_of_crls_starts_no_maintenance(
    alice: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Maintenance looks for a CRL too, so it would start itself again without a pause."""
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP)
    (alice.identity.path / files.CRL).unlink()
    starts = []
    monkeypatch.setattr(alice._context.crls, "_on_newer", lambda: starts.append(1))

    await alice.groups.renew(GROUP)

    assert not starts


@pytest.mark.usefixtures("virtual_time")
async def test_a_broker_that_keeps_sending_crls_does_not_hold_up_a_removal(
    alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP, ["bob"])
    set_timeouts(alice, request=2)
    send = BrokerConnection.request
    answers = []

    async def request(connection, kind, **members):
        if kind is not CrlGet:
            return await send(connection, kind, **members)
        await asyncio.sleep(0.2)
        answers.append(os.urandom(8))
        return answers[-1]

    monkeypatch.setattr(BrokerConnection, "request", request)

    assert (await alice.groups.remove(GROUP, "bob")).clients == ("alice",)
    assert 0 < len(answers) < broker_crls._MAX_CRLS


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
