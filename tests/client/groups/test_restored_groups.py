"""A member is added after the broker's backup, and revoked. The restored record doesn't list it."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from ciphermq.cli.broker import archive
from ciphermq.errors import StoreError, Unavailable
from ciphermq.protocol import grouprecord
from ciphermq.server.keys.restored_groups import RESTORED_GROUPS
from support.queues.broker import running_broker
from support.queues.deployment import now_ms

pytestmark = pytest.mark.extended

GROUP = "alice/jobs"


@pytest.fixture
async def broker(deployment):
    async with running_broker(deployment) as broker:
        yield broker


@pytest.fixture
def restore_after(deployment, broker, join, bob, tmp_path):
    """Back up a broker with alice's group, add these members, and restore. Alice is offline."""

    async def restore_after(*added):
        alice = await join("alice")
        first = await alice.groups.create(GROUP)
        await asyncio.to_thread(archive.back_up, deployment.config, tmp_path / "backup")
        for member in added:
            assert (await alice.groups.add(GROUP, member)).public_key == first.public_key
        await alice.close()
        await bob.close()
        await broker.stop()
        shutil.rmtree(deployment.server_dir)
        await asyncio.to_thread(archive.restore, tmp_path / "backup", deployment.server_dir)
        await broker.start()
        return first

    return restore_after


def revoke_bob(deployment):
    """Give the CRL to the owner and the sender, but not to the broker."""
    serial = deployment.load("bob").certificate.serial_number
    crl = deployment.authority.issue_crl(now_ms=now_ms(), revoke=[serial])
    for name in ("alice", "admin"):
        deployment.load(name).install_crl(crl.der)


@pytest.mark.parametrize("added", [["bob"], []])
async def test_a_sender_with_a_later_revocation_waits_for_the_owner(
    deployment, broker, join, restore_after, added
):
    first = await restore_after(*added)
    revoke_bob(deployment)
    sender = await join("admin")
    keys = sender._key_cache
    for _ in range(2):
        with pytest.raises(Unavailable, match="groups renew"):
            await keys.keys([GROUP])
        await broker.restart()

    await join("alice")
    (key,) = await keys.keys([GROUP], retry=60)
    assert (key.public_key != first.public_key) == bool(added)
    await sender.sender(GROUP).send("after the renewal")
    await broker.reaches(GROUP, 1, 0)


async def test_without_a_revocation_a_restored_group_needs_no_owner(broker, join, restore_after):
    first = await restore_after("bob")
    await (await join("admin")).sender(GROUP).send("hello")
    await broker.reaches(GROUP, 1, 0)
    stored = await broker.server.context.keys.get(GROUP)
    assert grouprecord.parse(stored).record.version == first.version


async def test_a_record_from_after_the_first_start_is_not_withheld(
    deployment, broker, join, restore_after
):
    await restore_after()
    alice = await join("alice")
    await alice.groups.renew(GROUP)
    await alice.close()
    await broker.restart()
    keys = broker.server.context.keys
    assert keys.restored.check(GROUP, await keys.get(GROUP), now_ms()) is None


async def test_a_damaged_list_keeps_the_broker_from_starting(broker, restore_after):
    await restore_after()
    await broker.stop()
    (broker.settings.storage.directory / RESTORED_GROUPS).write_text("{")
    with pytest.raises(StoreError, match=RESTORED_GROUPS):
        await broker.start()


async def test_a_broker_that_cannot_read_the_list_does_not_advise_deleting_it(broker):
    await broker.stop()
    (broker.settings.storage.directory / RESTORED_GROUPS).mkdir()
    with pytest.raises(StoreError, match=f"{RESTORED_GROUPS} can't be read .* Check the disk") as e:
        await broker.start()
    assert "delete it" not in str(e.value).lower()
