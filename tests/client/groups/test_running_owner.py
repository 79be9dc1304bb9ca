"""A group's owner that runs for long, while CRLs, its own keys and the broker's records change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from ciphermq import Client
from ciphermq.client import groups
from ciphermq.errors import KeyRecordRevoked
from ciphermq.identity import enrol
from ciphermq.protocol import grouprecord
from ciphermq.protocol.grouprecord import GroupRecord
from support.queues.broker import Broker
from support.queues.deployment import Deployment, now_ms
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

Join = Callable[..., Awaitable[Client]]
GROUP = "alice/jobs"


async def registered(broker: Broker) -> GroupRecord:
    return grouprecord.parse(await broker.server.context.keys.get(GROUP)).record


async def successor(broker: Broker, record: GroupRecord) -> GroupRecord:
    """The broker's next record, long before the hourly check."""
    async with asyncio.timeout(TIMEOUT):
        while (newest := await registered(broker)).version <= record.version:
            await asyncio.sleep(0.01)
    return newest


async def removal_that_the_broker_has_lost(
    broker: Broker, alice: Client, monkeypatch: pytest.MonkeyPatch
) -> GroupRecord:
    """Leave the broker as after a restore, with the record from before bob's removal."""

    async def forget(*_: object) -> bool:
        return False

    await alice._context.maintenance.started()
    await alice.groups.create(GROUP, ["bob"])
    with monkeypatch.context() as patch:
        patch.setattr(broker.server.context.keys, "put_group", forget)
        return await alice.groups.remove(GROUP, "bob")


async def test_a_new_group_key_is_not_wrapped_for_the_owners_stolen_key(
    deployment: Deployment, alice: Client
) -> None:
    await alice.groups.create(GROUP)
    stolen, serial = alice.identity.current_key.key_id, alice.identity.certificate.serial_number
    authority = deployment.authority
    enrol.renew_with_new_key(
        alice.identity.path, authority=authority, now_ms=now_ms(), passphrase=None
    )
    alice.identity.install_crl(authority.issue_crl(now_ms=now_ms(), revoke=[serial]).der)
    alice.identity.refresh()
    assert alice.identity.current_key.key_id != stolen
    record = await alice.groups.renew(GROUP)
    assert record.member("alice").secret.key_id == deployment.load("alice").current_key.key_id


async def test_the_owner_opens_a_record_for_the_key_that_another_process_has_made(
    alice: Client, join: Join
) -> None:
    await alice.groups.create(GROUP)
    command = await join("alice")
    await command.rotate_key()
    await command.groups.renew(GROUP)
    record = await alice.groups.renew(GROUP)
    assert record.member("alice").secret.key_id == command.identity.current_key.key_id


async def test_a_record_that_is_due_is_renewed_at_a_reconnection(
    broker: Broker, alice: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await alice.groups.create(GROUP)
    monkeypatch.setattr(groups.Groups, "_is_due", lambda _, own: own.version == first.version)
    broker.cut()
    assert (await successor(broker, first)).public_key == first.public_key


async def test_the_group_gets_a_new_key_as_soon_as_the_owner_has_the_crl(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client
) -> None:
    first = await alice.groups.create(GROUP, ["bob"])
    await alice._context.maintenance.started()
    serial = bob.identity.certificate.serial_number
    crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[serial])
    await alice._context.crls.install_forwarded(crl.der)
    assert (await successor(broker, first)).public_key != first.public_key


async def test_a_restored_broker_gets_the_removal_at_the_reconnection(
    broker: Broker, alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    removal = await removal_that_the_broker_has_lost(broker, alice, monkeypatch)
    broker.cut()
    assert (await successor(broker, removal)).clients == ("alice",)


async def test_a_member_can_be_removed_again_at_a_restored_broker(
    broker: Broker, alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await removal_that_the_broker_has_lost(broker, alice, monkeypatch)
    await alice.groups.remove(GROUP, "bob")
    assert (await registered(broker)).clients == ("alice",)


@pytest.mark.parametrize("has_crl", ["broker", "directory"])
async def test_a_client_that_was_revoked_since_the_last_poll_is_not_added(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client, has_crl: str
) -> None:
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP)
    stolen = bob.identity.certificate.serial_number
    crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[stolen])
    if has_crl == "broker":
        await broker.server._tls.adopt([crl])
    else:
        deployment.load("alice").install_crl(crl.der)
    with pytest.raises(KeyRecordRevoked):
        await alice.groups.add(GROUP, "bob")
    assert (await registered(broker)).member("bob") is None


async def test_a_member_that_another_process_has_shut_out_gets_no_key(
    deployment: Deployment, alice: Client, bob: Client, join: Join
) -> None:
    await alice._context.maintenance.started()
    await alice.groups.create(GROUP, ["bob"])
    command = await join("alice")
    stolen = bob.identity.certificate.serial_number
    crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[stolen])
    command.identity.install_crl(crl.der)
    assert (await command.groups.renew(GROUP)).member("bob").secret is None
    assert (await alice.groups.renew(GROUP)).member("bob").secret is None
