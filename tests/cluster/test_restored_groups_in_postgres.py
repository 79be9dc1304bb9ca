"""A backup has no catalog in PostgreSQL: its groups come back by other tools, after `restore`."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from ciphermq import connect
from ciphermq.cli.broker import archive
from ciphermq.errors import Unavailable
from ciphermq.protocol.cmq2.frames import KeyGet
from cluster.test_crl_sharing import Member
from support.queues.deployment import make_deployment, now_ms
from support.sql.postgres import PASSWORD, USER

pytestmark = pytest.mark.extended

GROUP = "alice/jobs"


async def test_a_restored_broker_withholds_the_groups_of_its_database(postgres, tmp_path):
    made, name = make_deployment(tmp_path, ["alice", "bob"]), await postgres.scratch_database()
    database = (
        f'[database]\nhost = "127.0.0.1"\nport = {postgres.port}\n'
        f'user = "{USER}"\npassword = "{PASSWORD}"\ndbname = "{name}"\n'
    )
    member = await Member(made, tmp_path / "member", database).start()
    try:
        async with connect(f"cmq://127.0.0.1:{member.port}", identity=made.load("alice")) as alice:
            await alice.groups.create(GROUP)
        assert await (await member.client("bob")).ask(KeyGet, client=GROUP, revoked_ms=now_ms())
        await asyncio.to_thread(archive.back_up, member.config, tmp_path / "backup")
        await member.stop()
        shutil.rmtree(member.directory)
        await asyncio.to_thread(archive.restore, tmp_path / "backup", member.directory)
        for _ in range(2):
            bob = await (await member.start()).client("bob")
            assert await bob.ask(KeyGet, client=GROUP)
            with pytest.raises(Unavailable, match="groups renew"):
                await bob.ask(KeyGet, client=GROUP, revoked_ms=now_ms())
            await member.stop()
    finally:
        await member.stop()
