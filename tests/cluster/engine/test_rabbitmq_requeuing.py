"""A requeue of prefetched batches meets a server's stop, a purge, a pause or a slow disk."""

from __future__ import annotations

import asyncio
from functools import partial

import aiormq
import pytest

from ciphermq.cluster.engine.peers import roll_call
from ciphermq.cluster.engine.publishing import publisher
from ciphermq.cluster.engine.reading import requeue_pace
from ciphermq.protocol.topology import QueueSpec
from cluster.helpers.servers_kit import running
from support.queues.engine_kit import batch, consume, publish, receive
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

BATCHES = 96


@pytest.fixture(autouse=True)
def allow_for_a_busy_machine(monkeypatch):
    monkeypatch.setattr(requeue_pace, "_STALL_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(roll_call, "_ANSWER_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(publisher, "_FAILOVER_TIMEOUT", TIMEOUT)
    monkeypatch.setattr("ciphermq.cluster.engine.engine._STOP_TIMEOUT", TIMEOUT)


async def prefetch_alternately(engine):
    """Return a consumer, its reader and their batches' ids.

    The reader has two consumers in RabbitMQ, which have received the batches in turn. RabbitMQ
    returns messages consumer by consumer, unless the server paces them.
    """
    await engine.declare_queue(QueueSpec("q"))
    number, consumer = await consume(engine, credit=BATCHES // 2)
    (reader,) = engine._readers.of("q")
    await publish(engine, *(batch() for _ in range(BATCHES // 2)))
    await until_async(lambda: len(consumer.got) == BATCHES // 2, "a full prefetch")
    engine.add_credit(number, BATCHES)
    await until_async(lambda: reader.consumers == 2, "a second consumer in RabbitMQ")
    await asyncio.gather(*(engine.ack(consumer, each.tag, None) for each in consumer.got))
    await reader.flush()
    consumer.got.clear()
    sent = [batch() for _ in range(BATCHES)]
    await publish(engine, *sent)
    await until_async(lambda: len(consumer.got) == BATCHES, "all batches")
    return consumer, reader, [each.header.batch_id for each in sent]


def before_first_nack(reader, action):
    channel, nack = reader.channel, reader.channel.basic_nack

    async def act_and_nack(*args, **kwargs):
        channel.basic_nack = nack
        await action()
        await nack(*args, **kwargs)

    channel.basic_nack = act_and_nack


async def waiting_ids(vhost, topology):
    async with running(vhost, topology) as engine:
        return (await receive(engine, BATCHES)).ids()


async def begin_slow_requeue(engine):
    """Return the batches' ids while their requeue hesitates before its first nack."""
    has_begun = asyncio.Event()

    async def hesitate():
        has_begun.set()
        await asyncio.sleep(0.5)

    consumer, reader, sent = await prefetch_alternately(engine)
    before_first_nack(reader, hesitate)
    engine.release(consumer)
    await asyncio.wait_for(has_begun.wait(), TIMEOUT)
    return sent


async def test_a_server_that_stops_during_a_requeue_keeps_the_order(vhost, topology):
    async with running(vhost, topology) as engine:
        sent = await begin_slow_requeue(engine)
    assert await waiting_ids(vhost, topology) == sent


async def test_a_purge_during_a_requeue_removes_every_batch(first):
    await begin_slow_requeue(first)
    assert await first.purge("q") == BATCHES


async def test_a_pause_during_a_requeue_lets_another_server_purge_every_batch(first, second):
    await begin_slow_requeue(first)
    await second.set_paused("q", paused=True)
    assert await second.purge("q") == BATCHES


@pytest.mark.parametrize("starts", ["before the requeue", "during the requeue"])
async def test_a_requeue_does_not_wait_for_batches_that_another_consumer_takes(
    first, vhost, monkeypatch, starts
):
    monkeypatch.setattr(requeue_pace, "_STALL_TIMEOUT", 3600.0)
    consumer, reader, _ = await prefetch_alternately(first)
    taken = asyncio.Queue()
    async with aiormq.Connection(vhost.node.url(vhost.name)) as connection:
        start_other = partial((await connection.channel()).basic_consume, "q", taken.put)
        if starts == "before the requeue":
            await start_other()
        else:
            before_first_nack(reader, start_other)
        first.release(consumer)
        await until_async(lambda: taken.qsize() == BATCHES, "all batches at the other consumer")


async def test_a_slow_disk_during_a_requeue_changes_no_order(rabbitmq_alone, topology):
    node = await asyncio.to_thread(rabbitmq_alone.start, "blue")

    async def stall_the_write_ahead_log():
        stall = "sys:suspend(ra_log_wal), timer:apply_after(2000, sys, resume, [ra_log_wal]), done"
        await asyncio.to_thread(node.evaluate, stall)

    with node.vhost() as vhost:
        async with running(vhost, topology) as engine:
            consumer, reader, sent = await prefetch_alternately(engine)
            before_first_nack(reader, stall_the_write_ahead_log)
            engine.release(consumer)
            await until_async(lambda: reader.closed, "the end of the reader")
        assert await waiting_ids(vhost, topology) == sent
