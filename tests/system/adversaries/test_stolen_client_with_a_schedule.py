"""A thief has the directory of `mallory`, who has the default rotation schedule, and every batch
and record that the broker has ever received."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.sealing.groups import open_keys
from ciphermq.protocol.grouprecord import GroupRecord
from support.machine.passing_days import Calendar, calendar
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.adversary_kit import intercept, keys_in, opens
from support.security.scheduled import schedule, stolen_keys

pytestmark = pytest.mark.extended

__all__ = ["calendar"]

GROUP = "mallory/jobs"


@pytest.fixture
async def victim(deployment: Deployment, calendar: Calendar) -> Path:
    path = schedule(deployment.identity("mallory"))
    await calendar.visit([path])
    return path


async def recorded(deployment: Deployment, broker: Broker, to: str) -> tuple[bytes, GroupRecord]:
    """A batch, and the present record of the group if it is for that."""
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        return await intercept(broker, alice, to), to == GROUP and await alice.groups.show(GROUP)


def loot(path: Path, calendar: Calendar, *records: GroupRecord) -> list[Opener]:
    own = Keyring([*keys_in(path), *stolen_keys(path, calendar.today + 1)])
    found = list(own)
    for record in records:
        secret = record.member("mallory").secret
        if secret.key_id in own:
            keys = open_keys(record, "mallory", secret, own.find(secret.key_id))
            found += [key.opener() for key in keys]
    return found


async def test_cant_open_what_is_older_than_the_retention(
    deployment: Deployment, broker: Broker, calendar: Calendar, victim: Path
) -> None:
    old, _ = await recorded(deployment, broker, "mallory")
    calendar.go_to(7)
    await calendar.run(victim)
    new, _ = await recorded(deployment, broker, "mallory")
    calendar.go_to(29.5)
    await calendar.run(victim)
    assert not opens(old, loot(victim, calendar))
    assert opens(new, loot(victim, calendar))


async def test_cant_open_a_groups_messages_that_are_older_than_two_retentions(
    deployment: Deployment, broker: Broker, calendar: Calendar, victim: Path
) -> None:
    async with connect(broker.url, identity=victim) as owner:
        await owner.groups.create(GROUP)
    old, record = await recorded(deployment, broker, GROUP)
    records = [record]
    for day in (7, 14, 21, 28, 35, 42, 49, 56, 59.5):
        calendar.go_to(day)
        await calendar.run(victim)
        records.append((await recorded(deployment, broker, GROUP))[1])
        if day == 42:  # through a record that the broker has kept
            assert opens(old, loot(victim, calendar, *records))
            assert not opens(old, loot(victim, calendar, records[-1]))
    assert not opens(old, loot(victim, calendar, *records))


async def test_cant_open_what_is_sealed_to_a_new_seed(
    deployment: Deployment, broker: Broker, calendar: Calendar, victim: Path, tmp_path: Path
) -> None:
    stolen = shutil.copytree(victim, tmp_path / "stolen")
    calendar.go_to(14)
    async with connect(broker.url, identity=victim) as mallory:
        await mallory.register_key()
        later, _ = await recorded(deployment, broker, "mallory")
        await mallory.rotate_key()
    assert opens(later, loot(stolen, calendar))
    for day in (14, 21):
        calendar.go_to(day)
        await calendar.visit([victim])
        sealed, _ = await recorded(deployment, broker, "mallory")
        assert not opens(sealed, loot(stolen, calendar))
        assert opens(sealed, loot(victim, calendar))
