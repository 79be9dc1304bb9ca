"""Transient requests at an exclusive receiver."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq import Client
from ciphermq.protocol.cmq2.frames import Reconnect
from support.queues.broker import Broker
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


async def test_waiting_requests_outlast_their_consumer(
    broker: Broker, alice: Client, bob: Client
) -> None:
    """The broker admits the next consumer beside them, and would not deliver them again."""
    async with bob.receiver(exclusive=True, timeout=TIMEOUT) as receiver:
        await broker.until(lambda _: receiver.source.consuming)
        consumers = receiver.source.feed._consumers
        former = consumers[-1]
        request = asyncio.create_task(alice.request("bob", "?", timeout=TIMEOUT, durable=False))
        await broker.until(lambda _: bool(former.held))

        former.connection.on_frame(Reconnect(reason="a test"))
        await broker.until(lambda _: consumers[-1] is not former)
        await (await anext(aiter(receiver))).reply("!")
        assert (await request).text == "!"
