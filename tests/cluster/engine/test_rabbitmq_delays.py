"""Delayed batches in RabbitMQ come once, whatever happens to their queues and channels."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine, messages
from ciphermq.cluster.engine.publishing import delays
from ciphermq.cluster.engine.reading import reader, reader_manager
from ciphermq.errors import QueueFull, Unavailable
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.interface import Delivery, PublishRequest
from cluster.helpers.servers_kit import running
from support.queues.engine_kit import batch, consume, publish, receive
from support.rabbit.rabbitmq import Vhost
from support.waiting import until_async

pytestmark = pytest.mark.extended


async def put_due(found: RabbitEngine, request: PublishRequest, due_ms: int) -> None:
    """As if a batch had waited for a part of its time."""
    state = messages.published(msgspec.structs.replace(request, due_ms=due_ms), now_ms())
    properties = messages.properties(state, state.id, expires_in_ms=None, copies=[], to=["q"])
    await found._publisher.publish(request.sealed, properties, exchange="", key="ciphermq.due")


@contextmanager
def standing_clock(engine: RabbitEngine) -> Iterator[int]:
    """Stop the engine's time of day, which decides the delay queue that a batch goes to."""
    now = engine.clock.time_of_day()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.clock, "time_of_day", lambda: now)
        yield now


async def test_a_batch_is_delayed_though_the_queue_for_that_was_deleted(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as found:
        found._declarations.on_missing = lambda _: None  # the batches are to find it gone
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        with standing_clock(found) as now:
            await publish(found, batch(due_ms=now + 1500))
        await until_async(lambda: len(consumer.got) == 1, "a delayed batch")
        vhost.node.api("DELETE", f"queues/{vhost.quoted}/ciphermq.delay.1")
        with standing_clock(found) as now:
            second = batch(due_ms=now + 1900)
            with pytest.raises(Unavailable, match="delayed"):
                await found.publish(second)
            await publish(found, second)
        await until_async(lambda: len(consumer.got) == 2, "the one that was sent again")
        vhost.node.api("DELETE", f"queues/{vhost.quoted}/ciphermq.delay.1")
        third = batch()
        await put_due(found, third, now_ms() + 1500)
        await until_async(lambda: len(consumer.got) == 3, "the one that was on its way")
        assert consumer.ids()[1:] == [second.header.batch_id, third.header.batch_id]


async def test_a_delayed_batch_comes_once_though_its_channel_is_lost(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        send, due = found._delayed.send, found._readers.get("ciphermq.due")
        assert due is not None

        async def send_and_lose_the_channel(*what: Any) -> None:
            monkeypatch.setattr(found._delayed, "send", send)
            await send(*what)
            assert due.channel is not None
            await due.channel.close()

        monkeypatch.setattr(found._delayed, "send", send_and_lose_the_channel)
        first, later = batch(), batch()
        await put_due(found, first, now_ms())
        _, consumer = await consume(found)
        await until_async(lambda: len(consumer.got) == 1, "the delayed batch")
        await put_due(found, later, now_ms())  # RabbitMQ puts the first one back before this
        await until_async(lambda: later.header.batch_id in consumer.ids(), "the later batch")
        assert consumer.ids() == [first.header.batch_id, later.header.batch_id]


async def test_a_delayed_batch_is_kept_when_all_queues_refuse_it(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = QueueSpec("ciphermq.delay.1", ttl_ms=600_000, max_messages=1)
    monkeypatch.setattr(delays, "QUEUES", (small, *delays.QUEUES[1:]))
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q", max_messages=1))
        waiting = 0
        with pytest.raises(QueueFull):
            while True:
                await publish(found, batch())
                waiting += 1
        with pytest.raises(Unavailable, match=r"'ciphermq.delay.1'.*full"):
            while True:
                await publish(found, batch(due_ms=now_ms() + 1900))
        late, before = batch(), found._delayed._sent
        await put_due(found, late, now_ms() + 100)
        await until_async(lambda: found._delayed._sent >= before + 3, "another attempt")
        consumer = await receive(found, waiting + 1)
        assert consumer.ids()[-1] == late.header.batch_id


async def test_many_long_back_offs_do_not_hold_up_their_queue(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "_MAX_PREFETCH", 8)
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        soon, failing, last = batch(), [batch() for _ in range(20)], batch()
        due_ms: list[int] = []

        def settle(delivery: Delivery) -> None:
            is_soon = delivery.batch_id == soon.header.batch_id
            if delivery.batch_id == last.header.batch_id or (is_soon and due_ms):
                found.ack(consumer, delivery.tag, None)
                return
            if is_soon:
                due_ms.append(now_ms() + 4000)
            delay_ms = 4000 if is_soon else 3_600_000
            found.nack(consumer, delivery.tag, None, requeue=True, delay_ms=delay_ms, tried=False)

        consumer.on_delivery = settle
        await publish(found, soon, *failing, last)
        await until_async(lambda: last.header.batch_id in consumer.ids(), "the batch behind them")
        await until_async(lambda: consumer.ids().count(soon.header.batch_id) == 2, "the retry")
        assert now_ms() >= due_ms[0]
        retry = [each for each in consumer.got if each.batch_id == soon.header.batch_id][1]
        assert retry.redelivered
        assert len(consumer.got) == 23


@pytest.mark.parametrize("credit", [2, 1000])
@pytest.mark.parametrize("delay_ms", [40, 30_000])
async def test_failing_batches_neither_starve_a_newer_batch_nor_multiply(
    vhost: Vhost,
    topology: PostgresTopology,
    monkeypatch: pytest.MonkeyPatch,
    delay_ms: int,
    credit: int,
) -> None:
    monkeypatch.setattr(reader, "_MAX_PREFETCH", 8)
    monkeypatch.setattr(reader_manager, "_CROWDING_INTERVAL", 0.01)
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        failing, healthy = [batch() for _ in range(40)], batch()
        await publish(found, *failing, healthy)
        number, consumer = await consume(found, credit=credit)

        async def next_delivery() -> Delivery:
            await until_async(lambda: bool(consumer.got), "a delivery")
            found.add_credit(number, 1)
            return consumer.got.pop(0)

        attempts = 0
        while (got := await next_delivery()).batch_id != healthy.header.batch_id:
            attempts += 1
            assert attempts < 2 * len(failing)
            await asyncio.sleep(0.04)  # an attempt takes as long as the short pause
            await found.nack(consumer, got.tag, None, requeue=True, delay_ms=delay_ms, tried=False)
        if delay_ms < 1000:
            done: Counter[bytes] = Counter()
            while len(done) < len(failing):
                got = await next_delivery()
                done[got.batch_id] += 1
                await found.ack(consumer, got.tag, None)
            assert set(done.values()) == {1}


async def test_a_paused_batch_is_retried_if_rabbitmq_refuses_to_delay_it(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "_MAX_PREFETCH", 2)
    small = QueueSpec("ciphermq.delay.1", ttl_ms=600_000, max_messages=1)
    monkeypatch.setattr(delays, "QUEUES", (small, *delays.QUEUES[1:]))
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        with pytest.raises(Unavailable):
            while True:
                await publish(found, batch(due_ms=now_ms() + 1900))
        _, consumer = await consume(found)
        await publish(found, batch())
        await until_async(lambda: len(consumer.got) == 1, "the first attempt")
        await found.nack(consumer, consumer.got[0].tag, None, requeue=True, delay_ms=1900)
        await until_async(lambda: len(consumer.got) == 2, "the retry")
        assert consumer.got[1].redelivered
