"""RabbitMQ's timeouts for consumers: clients notice nothing, and a crash still loses nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import aiormq
import pytest

from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine, declarations
from ciphermq.cluster.engine.deliveries import claims, intake
from ciphermq.cluster.engine.reading.reader import QueueReader
from ciphermq.errors import PreconditionFailed
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.engine.interface import Delivery
from cluster.helpers.rabbitmq_kit import options
from support.queues.engine_kit import Consumer, Payload, batch, consume, fetch_soon, publish
from support.rabbit.rabbitmq import Vhost
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


class TwoEngines:
    """Two servers with the queue ``q``. The client ``r`` at the first one is the slow one."""

    def __init__(self, vhost: Vhost, first: RabbitEngine, second: RabbitEngine) -> None:
        self.vhost, self.first, self.second = vhost, first, second

    @property
    def reader(self) -> QueueReader:
        return self.first._readers.of("q")[0]

    async def time_out(self) -> None:
        """Let the timeout pass, once the batches have been at the first server for some reports."""
        reader, others = self.reader, self.second._intake.timeouts._claims
        await until_async(lambda: others.is_slow("q"), "the first server's report")
        channel = reader.channel
        await asyncio.to_thread(self.vhost.time_out_deliveries)
        await until_async(lambda: reader.channel is not channel, "the end of the channel")
        assert reader.timed_out

    async def take(self, engine: RabbitEngine, client: str = "r") -> tuple[Consumer, Delivery]:
        """Fetch a batch, so that RabbitMQ has no consumer of this client."""
        owner = Consumer()
        async with asyncio.timeout(TIMEOUT):
            while not (got := await engine.fetch("q", client=client, owner=owner, messages=1)):
                await asyncio.sleep(0.01)
        return owner, got[0]

    async def assert_nothing_is_left(self, engine: RabbitEngine, consumer: Consumer) -> None:
        """The consumer gets a new batch and no other, and RabbitMQ then has none in ``q``."""
        before = len(consumer.got)
        await publish(engine, last := batch())
        await until_async(lambda: last.header.batch_id in consumer.ids(), "the last one")
        assert consumer.ids()[before:] == [last.header.batch_id]
        await engine.ack(consumer, consumer.got[-1].tag, None)
        await self.emptied("q")

    async def emptied(self, queue: str) -> None:
        """Wait until RabbitMQ has no message in a queue, unacknowledged or not."""
        async with asyncio.timeout(TIMEOUT):
            while await asyncio.to_thread(self.vhost.stored, queue):
                await asyncio.sleep(0.05)


@pytest.fixture
async def two(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[TwoEngines]:
    monkeypatch.setattr(claims, "_REPORT_INTERVAL", 0.05)
    monkeypatch.setattr(claims, "_MAX_MISSED", 10**6)
    monkeypatch.setattr(claims, "_ANSWER_TIMEOUT", 600.0)
    monkeypatch.setattr(intake, "_REORDER_TIMEOUT", 0.1)
    monkeypatch.setattr("ciphermq.cluster.engine.reading.reader._RECOVERY_PERIOD", 0.0)
    async with AsyncExitStack() as stack:
        engines = [RabbitEngine(options(vhost), topology) for _ in range(2)]
        for each in engines:
            await each.start()
            stack.push_async_callback(each.stop)
        await engines[0].declare_queue(QueueSpec("q", ack_timeout_ms=0))
        yield TwoEngines(vhost, *engines)


def withheld(engine: RabbitEngine) -> int:
    return sum(reader.withheld for reader in engine._readers)


async def withheld_elsewhere(
    two: TwoEngines, engine: RabbitEngine
) -> tuple[Consumer, Delivery, Consumer]:
    """Let ``r`` settle the first of three messages; after the timeout, another client consumes."""
    await publish(two.first, batch(count=3))
    slow, delivery = await two.take(two.first)
    await two.first.ack(slow, delivery.tag, 0b001)
    _, other = await consume(engine, client="other")
    await until_async(lambda: engine._readers.of("q")[-1].consumers > 0, "RabbitMQ's consumer")
    await two.time_out()
    await until_async(lambda: withheld(engine) == 1, "the batch at the other reader")
    return slow, delivery, other


async def test_a_client_goes_on_with_its_batches(two: TwoEngines) -> None:
    """One is partly acknowledged, one waits for a retry, one is a payload, one is prefetched."""
    engine, payload = two.first, Payload()
    chunks = await payload.store(engine, 1)
    number, consumer = await consume(engine, credit=5)
    sent = [batch(count=3), batch(), payload.part(0, "q"), batch()]
    for each in sent:
        await publish(engine, each)
    await until_async(
        lambda: len(consumer.got) == 3 and two.reader.queue.messages == 6, "all of them"
    )
    partly, retried, manifest = consumer.got
    await engine.nack(consumer, retried.tag, None, requeue=True, delay_ms=3_600_000)
    for bits in 0b001, 0b010:
        await engine.ack(consumer, partly.tag, bits)
        await two.time_out()
        await until_async(lambda: len(two.reader._unacked) == 4, "the same deliveries")
    assert bytes(await engine.read(consumer, manifest.tag, 1)) == chunks[0].sealed
    await engine.ack(consumer, partly.tag, 0b100)
    await engine.ack(consumer, manifest.tag, None)
    engine.add_credit(number, 100)
    await until_async(lambda: len(consumer.got) == 4, "the prefetched one")
    assert consumer.ids() == [each.header.batch_id for each in sent]
    assert not any(each.redelivered for each in consumer.got)
    await engine.ack(consumer, consumer.got[3].tag, None)
    assert await engine.purge("q") == 1
    await two.assert_nothing_is_left(engine, consumer)
    await payload.gone(engine)


@pytest.mark.parametrize("server", ["first", "second"])
async def test_no_other_client_gets_a_batch_that_is_in_flight(two: TwoEngines, server: str) -> None:
    engine = getattr(two, server)
    slow, delivery, other = await withheld_elsewhere(two, engine)
    await two.first.ack(slow, delivery.tag, 0b110)
    await two.emptied("q")
    await two.assert_nothing_is_left(engine, other)
    assert len(other.got) == 1


async def test_another_server_waits_for_the_report_of_a_timeout(two: TwoEngines) -> None:
    """Later batches wait behind the timed-out batch, and keep their order."""
    await publish(two.first, batch(count=2))
    slow, delivery = await two.take(two.first)
    _, other = await consume(two.second, client="other")
    (reader,) = two.second._readers.of("q")
    await until_async(lambda: reader.consumers > 0, "RabbitMQ's consumer")
    await until_async(lambda: two.second._intake.timeouts._claims.is_slow("q"), "a report")
    async with two.first._intake.timeouts._claims._sending:
        await two.time_out()
        await until_async(lambda: reader.checking is not None, "a question")
        await publish(two.second, *(later := [batch(), batch()]))
        await until_async(lambda: len(reader._unacked) == 3, "the later ones")
        assert not other.got
    await until_async(lambda: len(other.got) == 2, "the answer")
    assert other.ids() == [each.header.batch_id for each in later]
    await two.first.ack(slow, delivery.tag, None)
    await until_async(lambda: len(reader._unacked) == 2, "the end of the withheld one")
    assert len(other.got) == 2


async def test_a_server_that_does_not_answer_holds_nothing_up_for_ever(
    two: TwoEngines, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(two.first, batch(), returned := batch())
    await two.take(two.first)
    monkeypatch.setattr(two.first._intake.timeouts, "hear", lambda _: None)
    monkeypatch.setattr(claims, "_ANSWER_TIMEOUT", 0.2)
    await until_async(lambda: two.second._intake.timeouts._claims.is_slow("q"), "a report")
    assert len(await two.second.peek("q", batches=1)) == 1  # so it is redelivered
    _, delivery = await two.take(two.second, "other")
    assert (delivery.batch_id, delivery.redelivered) == (returned.header.batch_id, True)


async def test_only_the_rest_comes_when_the_slow_client_leaves(two: TwoEngines) -> None:
    slow, _, other = await withheld_elsewhere(two, two.second)
    two.first.release(slow)
    await until_async(lambda: bool(other.got) and not withheld(two.second), "the rest")
    await two.second.ack(other, other.got[0].tag, None)
    await two.emptied("q")
    assert [each.live for each in other.got] == [0b110]


async def test_only_the_rest_comes_when_the_first_server_stops(two: TwoEngines) -> None:
    _, _, other = await withheld_elsewhere(two, two.second)
    await two.first.stop()
    await until_async(lambda: bool(other.got) and not withheld(two.second), "the rest")
    assert [each.live for each in other.got] == [0b110]


async def test_a_batch_that_the_first_server_releases_is_delivered(two: TwoEngines) -> None:
    await publish(two.first, batch(count=3))
    slow, _ = await two.take(two.first)
    _, other = await consume(two.second, client="other")
    await until_async(lambda: two.second._readers.of("q")[0].consumers > 0, "RabbitMQ's consumer")
    await two.time_out()
    await until_async(lambda: withheld(two.second) == 1, "the batch at the other server")
    two.first.release(slow)
    await until_async(lambda: bool(other.got), "the batch")
    assert [each.live for each in other.got] == [0b111]


async def test_nothing_is_lost_when_the_first_server_dies(
    two: TwoEngines, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, other = await withheld_elsewhere(two, two.second)
    two.first._tasks.running = False
    await two.first._tasks.cancel()
    await two.first._declarations.stop()
    await two.first._notices.stop()
    for each in two.first._pool, two.first._reading, two.first._writing:
        await each.close()
    monkeypatch.setattr(claims, "_MAX_MISSED", 2)
    await until_async(lambda: bool(other.got), "the batch")
    assert [each.live for each in other.got] == [0b111]


async def test_an_ack_that_has_crossed_the_timeout_counts(
    two: TwoEngines, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, consumer = await consume(two.first)
    await publish(two.first, batch(), batch())
    await until_async(lambda: len(consumer.got) == 2, "both")

    async def too_late(*_: object, **__: object) -> None:
        pass

    monkeypatch.setattr(two.reader.channel, "basic_ack", too_late)
    await two.first.ack(consumer, consumer.got[1].tag, None)
    await two.time_out()
    await two.first.ack(consumer, consumer.got[0].tag, None)
    await two.assert_nothing_is_left(two.first, consumer)


async def test_a_fetched_batch_is_taken_back_without_a_consumer(two: TwoEngines) -> None:
    await publish(two.first, batch(count=2))
    slow, delivery = await two.take(two.first)
    await two.time_out()
    await until_async(lambda: bool(two.reader._unacked), "a new delivery")
    await two.first.ack(slow, delivery.tag, None)
    await two.emptied("q")


async def test_a_kept_batch_does_not_expire(two: TwoEngines) -> None:
    """RabbitMQ lets it expire as soon as it is back in its queue."""
    engine = two.first
    _, consumer = await consume(engine)
    await until_async(lambda: two.reader.consumers > 0, "RabbitMQ's consumer")
    await publish(engine, batch(count=2))
    await until_async(lambda: bool(consumer.got), "the batch")
    # As RabbitMQ does it, but at a moment that the test chooses.
    (message,) = two.reader._unsettled.values()
    await two.reader.stop()
    two.reader.get = lambda: asyncio.sleep(0, False)
    await two.time_out()
    async with engine._browser._channel() as channel, asyncio.timeout(TIMEOUT):
        while (again := await channel.basic_get("q")).delivery_tag is None:
            await asyncio.sleep(0.01)
        assert again.body == message.body
        await channel.basic_reject(again.delivery_tag, requeue=False)
        await until_async(
            lambda: withheld(engine) + withheld(two.second) == 1, "it among the expired"
        )
    await engine.nack(consumer, consumer.got[0].tag, 0b10, requeue=False)
    await engine.ack(consumer, consumer.got[0].tag, 0b01)
    await two.emptied("ciphermq.expired")
    dead = await fetch_soon(engine, "dead.q")
    assert (dead.live, dead.dead.reason) == (0b10, "rejected")
    assert await asyncio.to_thread(two.vhost.stored, "dead.q") == 1


async def test_scans_and_purges_lift_the_ack_timeout(
    two: TwoEngines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only RabbitMQ 4.3 acts on the argument, so this test looks at what the engine sends."""
    basic_consume = aiormq.Channel.basic_consume
    timeouts: list[int | None] = []

    async def record(channel: aiormq.Channel, queue: str, *args: Any, **options: Any) -> Any:
        if queue == "q":
            timeouts.append(options.get("arguments", {}).get("x-consumer-timeout"))
        return await basic_consume(channel, queue, *args, **options)

    monkeypatch.setattr(aiormq.Channel, "basic_consume", record)
    await publish(two.first, batch())
    assert len(await two.first.peek("q", batches=1)) == 1
    assert await two.first.purge("q") == 1
    assert set(timeouts) == {2**31 - 1}


# --- RabbitMQ 4.3's consumer_disconnected_timeout -------------------------------------------------


@pytest.mark.parametrize("compared", [False, True])
async def test_queues_of_older_servers_are_accepted(
    two: TwoEngines, monkeypatch: pytest.MonkeyPatch, compared: bool
) -> None:
    """Only 4.3 compares the argument. For that case, one stands in that all versions compare."""
    node, quoted = two.vhost.node, two.vhost.quoted
    declared = (await asyncio.to_thread(node.api, "GET", f"queues/{quoted}/q"))["arguments"]
    assert declared.pop("x-consumer-disconnected-timeout") == 0
    older = {"durable": True, "arguments": declared}
    await asyncio.to_thread(node.api, "PUT", f"queues/{quoted}/old", older)
    if compared:
        monkeypatch.setattr(declarations, "_PROMPT_RETURN", "x-max-in-memory-length")
    await two.first.declare_queue(QueueSpec("old"))
    await publish(two.first, sent := batch("old"))
    assert (await fetch_soon(two.first, "old")).batch_id == sent.header.batch_id
    with pytest.raises(PreconditionFailed):
        await two.first._declarations.queue(QueueSpec("old", ttl_ms=1000))
