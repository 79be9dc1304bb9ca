"""Closing leaves nothing behind, even if it is cancelled or its timeout ends."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.client import Client
from ciphermq.errors import ConnectionLost
from support.broker import Broker
from support.clients import Join
from support.lossy_proxy import LossyProxy


async def cancel_after(steps: int, task: asyncio.Task[None]) -> None:
    for _ in range(steps):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize("steps", [1, 2, 4, 7])
async def test_a_client_whose_close_is_cancelled_ends_its_connection(
    broker: Broker, alice: Client, join: Join, steps: int
) -> None:
    bob = await join("bob")
    await bob.register_key()
    await alice.sender("bob").send(b"one")
    assert len(await bob.fetch()) == 1
    await cancel_after(steps, asyncio.create_task(bob.close()))
    assert not bob.connected
    await broker.reaches("bob", 1, 0)


async def test_a_receiver_whose_close_is_cancelled_is_no_consumer_any_more(
    broker: Broker, alice: Client, bob: Client
) -> None:
    await alice.sender("bob").send(b"one")
    receiver = bob.receiver()
    assert await receiver.next() is not None
    await cancel_after(1, asyncio.create_task(receiver.close()))
    await broker.until(lambda _: broker.consumers == 0)
    await broker.reaches("bob", 1, 0)
    assert bob.connections == 1


async def test_the_sends_that_a_closed_client_still_had_fail(
    broker: Broker, bob: Client, join: Join
) -> None:
    async with LossyProxy(broker.port) as proxy:
        alice = await join("alice", proxy.url, close_timeout=0.01, send_timeout=3600)
        sender = alice.sender("bob", window=1, batch_bytes=1)
        await sender.send(b"fetches the key")
        proxy.answers = False
        answers = [await sender.post(b"waits") for _ in range(3)]
        await alice.close()
        assert all(answer.done() for answer in answers)
        assert [type(answer.exception()) for answer in answers] == [ConnectionLost] * 3


async def test_subscriptions_that_close_together_requeue_what_came_on_the_other_one(
    broker: Broker, bob: Client
) -> None:
    await bob.declare_exchange("prices", "topic")
    first, second = await bob.subscribe("prices", "eu"), await bob.subscribe("prices", "us")
    async with first, second:
        await broker.until(lambda _: broker.consumers == 2)
        for _ in range(4):  # the broker gives them to the two consumers in turn
            await bob.sender("bob", exchange="prices", routing_key="us").send(b"price")
        await broker.reaches("bob", 0, 4)
        await bob.queue_info("bob")  # its answer comes after the deliveries
        await asyncio.gather(first.close(), second.close())
    assert broker.queue("bob") == (4, 0)
