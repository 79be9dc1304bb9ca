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
