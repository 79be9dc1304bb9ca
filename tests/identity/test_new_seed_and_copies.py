"""`keys renew --new-key` locks out a thief's copy of an identity, and so honest copies too."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq.cli.main import run
from ciphermq.errors import IdentityError
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.security.scheduled import schedule
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("scheduled", [True, False])
async def test_a_copy_stops_with_the_remedy_and_loses_nothing(
    deployment: Deployment, broker: Broker, tmp_path: Path, scheduled: bool
) -> None:
    async def receive(path: Path) -> list[bytes]:
        async with (
            connect(broker.url, identity=path) as bob,
            bob.receiver(limit=1, timeout=TIMEOUT) as messages,
        ):
            return [each.payload async for each in messages]

    original = deployment.identity("bob")
    if scheduled:
        schedule(original)
    async with connect(broker.url, identity=original) as bob:
        await bob.register_key()
    copy = shutil.copytree(original, tmp_path / "copy" / "bob")
    words = ["keys", "renew", "--new-key", "--identity", str(original), "--url", broker.url]
    assert await asyncio.to_thread(run, words) == 0
    async with connect(broker.url, identity=deployment.identity("alice")) as alice:
        await alice.sender("bob").send(b"x")
    with pytest.raises(IdentityError, match="identity export"):
        await receive(copy)
    shutil.rmtree(copy)
    assert await receive(shutil.copytree(original, copy)) == [b"x"]
