"""A server stops reading a queue a second after its client has: nothing may come twice by that."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.client import Client
from support.broker import Broker

pytestmark = [
    pytest.mark.needs("cluster"),
    pytest.mark.parametrize("engine", ["cluster"], indirect=True),
    pytest.mark.extended,
]


@pytest.fixture(autouse=True)
def only_the_test_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciphermq.cluster.engine.reader._LINGER", 3600.0)


async def test_a_batch_in_back_off_is_returned_once(broker: Broker, bob: Client) -> None:
    await bob.sender("bob").send(b"x")
    (message,) = await bob.fetch()
    message.nack(3600)
    (reader,) = broker.engine._readers.of("bob")
    await broker.until(lambda _: bool(reader.queue.parked))
    await asyncio.gather(*(broker.engine._manager.requeue_and_close(reader) for _ in range(2)))
    await broker.holds("bob", 1, 0)


async def test_a_server_keeps_nothing_for_a_receiver_that_pauses(
    broker: Broker, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Receivers at other servers must get the messages, and they must keep their order."""
    monkeypatch.setattr("ciphermq.cluster.engine.reader._LINGER", 0.0)
    sent = [str(number) for number in range(40)]
    for text in sent:
        await bob.sender("bob").send(text)
    async with bob.receiver(limit=len(sent), timeout=60) as messages:
        await broker.until(lambda broker: broker.counter("deliveries") == len(sent))
        (reader,) = broker.engine._readers.of("bob")
        await messages._steps.requeue_unstarted()
        await broker.until(lambda _: not reader.queue.messages)
        messages._steps.resume()
        assert [message.text async for message in messages] == sent
