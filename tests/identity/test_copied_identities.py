"""One identity on several machines: copies of its directory, each with a state of its own."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from ciphermq import Client, Identity, connect
from ciphermq._common.clock import now_ms
from ciphermq.errors import IdentityError
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


def copied(deployment: Deployment, tmp_path: Path) -> tuple[Identity, Identity]:
    """Bob's identity, copied before it was first used."""
    directory = deployment.load("bob").path
    shutil.copytree(directory, tmp_path / "other" / "bob")
    return deployment.load("bob"), Identity.load(tmp_path / "other" / "bob")


async def receive_one(client: Client) -> str:
    async with client.receiver(limit=1, timeout=TIMEOUT) as receiver:
        message = await receiver.next()
        assert message is not None
        message.ack()
        return message.text


async def test_either_copy_receives_whichever_came_last(
    deployment: Deployment, broker: Broker, alice: Client, tmp_path: Path
) -> None:
    here, there = copied(deployment, tmp_path)
    records = set()
    for number, identity in enumerate([here, there, here, there]):
        async with connect(broker.url, identity=identity) as bob:
            records.add(await bob.register_key())
            await alice.sender("bob").send(str(number))
            assert await receive_one(bob) == str(number)
    assert len(records) == 2


async def test_a_newer_key_of_another_copy_is_named(
    deployment: Deployment, broker: Broker, tmp_path: Path
) -> None:
    here, there = copied(deployment, tmp_path)
    async with connect(broker.url, identity=here) as bob:
        await bob.register_key()
    async with connect(broker.url, identity=there) as bob:
        await bob.rotate_key()
    async with connect(broker.url, identity=here) as bob:
        with pytest.raises(IdentityError, match="ciphermq identity export"):
            await bob.register_key()


async def test_a_new_key_is_registered_whatever_a_copy_did(
    deployment: Deployment, broker: Broker, tmp_path: Path
) -> None:
    here, there = copied(deployment, tmp_path)
    async with connect(broker.url, identity=there) as bob:
        # The copy's clock is ahead, so its records have higher versions.
        there.make_key_record(now_ms(), after=now_ms() + 3_600_000)
        await bob.register_key()
    async with connect(broker.url, identity=here) as bob:
        await bob.rotate_key()
        assert (await bob.key_record("bob")).key_id == here.current_key.key_id
        assert here.current_key.key_id != there.current_key.key_id


async def test_processes_that_share_an_identity_register_at_once(
    deployment: Deployment, broker: Broker
) -> None:
    """Each process makes its own record, and the broker accepts only a newer record."""
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(connect(broker.url, identity=deployment.load("bob")))
            for _ in range(8)
        ]
        await asyncio.gather(*(client.register_key() for client in clients))
        found = await clients[0].key_record("bob")
        assert found.key_id == clients[0].identity.current_key.key_id
