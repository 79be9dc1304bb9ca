"""Two servers on one database get records with an earlier and a later certificate key at once."""

from __future__ import annotations

import asyncio

import pytest

from cluster.test_crl_sharing import Fleet
from support.queues.deployment import make_deployment, now_ms
from support.security.replaced_keys import change_key, key_of, signing_key
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("held_up", ["old", "new"])
@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.parametrize("higher_version", ["old", "new"])
async def test_the_later_key_wins_a_race_between_servers(
    postgres, tmp_path, monkeypatch, held_up, has_record, higher_version
):
    made = make_deployment(tmp_path, ["bob"])
    old, new = change_key(made, tmp_path)
    fleet = Fleet(made, postgres, await postgres.scratch_database())
    try:
        slow, fast = [(await fleet.add().start()).server.context for _ in range(2)]
        if has_record:
            await fast.keys.put("bob", old.key_record(now_ms()), now_ms())
        records = {
            name: copy.make_key_record(now_ms(), after=now_ms() + 9_000 * (name == higher_version))
            for name, copy in [("old", old), ("new", new)]
        }

        # The slow server reads the stored record, and decides only after the other has written.
        has_read, has_written, get_key = asyncio.Event(), asyncio.Event(), slow.catalog.get_key

        async def read_and_wait(*arguments, **options):
            found = await get_key(*arguments, **options)
            has_read.set()
            await has_written.wait()
            return found

        async def overtake(record):
            await has_read.wait()
            await fast.keys.put("bob", record, now_ms())
            has_written.set()

        monkeypatch.setattr(slow.catalog, "get_key", read_and_wait)
        async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as tasks:
            tasks.create_task(slow.keys.put("bob", records.pop(held_up), now_ms()))
            tasks.create_task(overtake(*records.values()))
        for server in (slow, fast):
            assert signing_key(await server.keys.get("bob")) == key_of(new)
    finally:
        for member in fleet.members:
            await member.stop()
