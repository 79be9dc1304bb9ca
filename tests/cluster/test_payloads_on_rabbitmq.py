"""Large payloads through two real servers on one RabbitMQ, which are killed meanwhile."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

import ciphermq
from cluster.helpers.cluster_servers import Servers
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

MIB = 1 << 20


async def test_a_payload_goes_on_at_the_other_server(servers: Servers, tmp_path: Path) -> None:
    content = os.urandom(24 * MIB)
    (tmp_path / "scan").write_bytes(content)
    confirmed: list[int] = []
    enough = asyncio.Event()

    def progress(sent: int, _size: int | None) -> None:
        confirmed.append(sent)
        if sent > 3 * MIB:
            enough.set()

    async with servers.client("bob", 0) as bob, servers.client("alice", 0) as alice:
        await bob.register_key()
        sending = asyncio.create_task(
            alice.sender("bob").send_file(tmp_path / "scan", progress=progress)
        )
        await enough.wait()
        servers.running[0].kill()
        sending.cancel()
        await asyncio.wait([sending])
    confirmed.clear()
    async with asyncio.timeout(TIMEOUT), servers.client("alice") as alice:
        await alice.sender("bob").send_file(tmp_path / "scan", progress=progress)
    assert confirmed[0] > 3 * MIB  # it went on where it was
    servers.running[1].kill()  # nothing is in the memory of a server
    await asyncio.to_thread(servers.start, 0)
    with ciphermq.Inbox(tmp_path / "inbox") as inbox:
        async with (
            asyncio.timeout(TIMEOUT),
            servers.client("bob") as bob,
            bob.receiver(inbox=inbox, limit=1) as messages,
        ):
            async for message in messages:
                with inbox.transaction(message):
                    assert message.payload == content
