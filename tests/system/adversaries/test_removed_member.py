"""`mallory` was a member of Bob's group, and has every record that the group ever had."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq import Client
from ciphermq.errors import AccessRefused
from ciphermq.protocol import ids
from ciphermq.protocol.message import REPLY_HEADER, REQUEST_HEADER
from support.queues.broker import Broker
from support.security.adversary_kit import (
    FROM_ALICE,
    SECRET,
    group_keys,
    intercept,
    keys_in,
    opens,
    received,
)
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

GROUP = "bob/jobs"


async def test_cant_open_what_is_sealed_to_the_new_key(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    records = [await bob.groups.create(GROUP, ["mallory"])]
    before = await intercept(broker, alice, GROUP)
    records += [await bob.groups.remove(GROUP, "mallory"), await bob.groups.renew(GROUP)]
    await alice.groups.show(GROUP)
    after = await intercept(broker, alice, GROUP)
    kept = [*group_keys(mallory, *records), *keys_in(mallory.identity.path)]
    assert opens(before, kept)
    assert not opens(after, kept)
    assert opens(after, group_keys(bob, *records))


async def test_cant_receive_from_the_groups_queue(
    broker: Broker, alice: Client, bob: Client, mallory: Client
) -> None:
    await bob.groups.create(GROUP, ["mallory"])
    await alice.sender(GROUP).send(SECRET)
    assert await received(broker, mallory, GROUP) == FROM_ALICE
    async with mallory.receiver(GROUP) as messages:
        await broker.until(lambda broker: broker.consumers == 1)
        await bob.groups.remove(GROUP, "mallory")
        await alice.sender(GROUP).send(SECRET)  # still to the former key
        with pytest.raises(AccessRefused):
            await messages.next()
    await broker.restart()
    await broker.until(lambda _: mallory.connections > 1 and bob.connections > 1)
    for attempt in (mallory.fetch, mallory.peek):
        with pytest.raises(AccessRefused):
            await attempt(GROUP)
    assert await received(broker, bob, GROUP) == FROM_ALICE


async def test_cant_answer_requests_to_the_group(
    alice: Client, bob: Client, mallory: Client
) -> None:
    """Mallory is even told each request's number, and answers first."""

    async def who_answers() -> str:
        await alice.groups.show(GROUP)
        asking = asyncio.create_task(alice.request(GROUP, "?", timeout=TIMEOUT))
        async with bob.receiver(GROUP, limit=1) as requests:
            async for request in requests:
                number = request.headers[REQUEST_HEADER]
                queue = ids.reply_queue("alice", number.partition(".")[0])
                await mallory.sender("alice", queue=queue).send("!", headers={REPLY_HEADER: number})
                await request.reply("!")
        return (await asking).sender

    await bob.groups.create(GROUP, ["mallory"])
    assert await who_answers() == "mallory"
    await bob.groups.remove(GROUP, "mallory")
    assert await who_answers() == "bob"
