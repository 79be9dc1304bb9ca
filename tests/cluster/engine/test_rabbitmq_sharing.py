"""Slow consumers at different servers share a backlog of full batches."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.cluster.engine.reading import sharing
from ciphermq.protocol.topology import QueueSpec
from support.queues.engine_kit import consume
from support.queues.operator_conformance import fill
from support.waiting import until_async

pytestmark = pytest.mark.extended

CREDIT = 16


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(sharing, "_INTERVAL", 0.1)


def work(engine, number, sink):
    """Make a consumer ack what it has, and all that it gets."""

    def finish(delivery):
        engine.ack(sink, delivery.tag, None)
        engine.add_credit(number, delivery.live.bit_count())

    sink.on_delivery = lambda each: asyncio.get_running_loop().call_soon(finish, each)
    for each in list(sink.got):
        finish(each)


@pytest.mark.parametrize("batches", [CREDIT - 4, 3 * CREDIT])
async def test_an_added_worker_gets_the_batches_that_wait_behind_a_slow_one(first, second, batches):
    await first.declare_queue(QueueSpec("q"))
    slow_number, slow = await consume(first, credit=CREDIT)
    sent = await fill(first, batches, count=50)
    await until_async(lambda: bool(slow.got))
    number, added = await consume(second, credit=CREDIT)
    work(second, number, added)
    await until_async(lambda: len(added.got) == batches - 1)
    assert sorted(slow.ids() + added.ids()) == sorted(sent)

    # Batches of one message must still fill a consumer's whole credit.
    await second.cancel(number)
    await fill(first, 3 * CREDIT)
    await first.ack(slow, slow.got[0].tag, None)
    first.add_credit(slow_number, 50)
    await until_async(lambda: len(slow.got) == 1 + CREDIT)


async def test_a_queues_only_receiver_keeps_its_prefetch_and_its_order(first, monkeypatch):
    # RabbitMQ goes on counting the consumers of a lost node, so the queue can seem to be shared.
    monkeypatch.setattr(first._manager, "is_shared", lambda _: True)
    await first.declare_queue(QueueSpec("q"))
    number, sink = await consume(first, credit=CREDIT)
    sent = await fill(first, 3 * CREDIT, count=50)
    (reader,) = first._readers.of("q")
    await until_async(lambda: first._sharing._has_surplus(reader))
    await first._sharing._share()
    assert not reader.counts_messages
    work(first, number, sink)
    await until_async(lambda: len(sink.got) == len(sent))
    assert sink.ids() == sent
