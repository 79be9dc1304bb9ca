"""A server stops reading a queue a second after its client has: nothing may come twice by that."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq import Client
from support.queues.broker import Broker
from support.waiting import TIMEOUT

pytestmark = [
    pytest.mark.needs("cluster"),
    pytest.mark.parametrize("engine", ["cluster"], indirect=True),
    pytest.mark.extended,
]


@pytest.fixture(autouse=True)
def only_the_test_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciphermq.cluster.engine.reading.reader._LINGER", 3600.0)


async def test_a_batch_in_back_off_is_returned_once(broker: Broker, bob: Client) -> None:
    await bob.sender("bob").send(b"x")
    (message,) = await bob.fetch()
    message.nack(3600)
    (reader,) = broker.engine._readers.of("bob")
    await broker.until(lambda _: bool(reader.queue.held_back))
    await asyncio.gather(*(broker.engine._manager.requeue_and_close(reader) for _ in range(2)))
    await broker.holds("bob", 1, 0)


async def test_a_server_keeps_nothing_for_a_receiver_that_pauses(
    broker: Broker, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Receivers at other servers must get the messages, and they must keep their order."""
    monkeypatch.setattr("ciphermq.cluster.engine.reading.reader._LINGER", 0.0)
    sent = [str(number) for number in range(40)]
    for text in sent:
        await bob.sender("bob").send(text)
    async with bob.receiver(limit=len(sent), timeout=TIMEOUT) as messages:
        await broker.until(lambda broker: broker.counter("deliveries") == len(sent))
        (reader,) = broker.engine._readers.of("bob")
        await messages._steps.requeue_unstarted()
        await broker.until(lambda _: not reader.queue.messages)
        messages._steps.resume()
        assert [message.text async for message in messages] == sent


async def test_a_receiver_that_returns_during_the_requeue_gets_each_message_once(
    broker, bob, monkeypatch
):
    from ciphermq.cluster.engine.deliveries.returns import Returns

    send, may_publish = Returns._send, asyncio.Event()

    async def send_late(*arguments, **options):
        await may_publish.wait()
        await send(*arguments, **options)

    monkeypatch.setattr(Returns, "_send", send_late)
    async with bob.receiver() as receiver:
        for text in "abc":
            await bob.sender("bob").send(text)
        await broker.reaches("bob", 0, 3)
        (reader,) = broker.engine._readers.of("bob")
        broker.cut()
        while reader.is_used:
            await asyncio.sleep(0)
        # The crash has changed the messages, so the server publishes a copy of each.
        requeue = asyncio.create_task(broker.engine._returns.requeue_ready(reader))
        await broker.until(lambda _: any(each.is_used for each in broker.engine._readers.of("bob")))
        may_publish.set()
        await requeue
        for text in "abc":
            message = await receiver.next()
            message.ack()
            assert (message.text, message.redelivered) == (text, True)
        await broker.reaches("bob", 0, 0)
