"""The engine on RabbitMQ: several servers, lost connections, and stopping."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import aiormq
import pytest

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.engine.nodes import connections, pool
from ciphermq.cluster.engine.nodes.connections import end_tasks
from ciphermq.cluster.engine.publishing import publisher
from ciphermq.cluster.engine.publishing.order import ArrivalOrder
from ciphermq.errors import (
    AfterRefusal,
    CatalogError,
    NotFound,
    PreconditionFailed,
    QueueFull,
    Unavailable,
)
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.interface import Delivery
from cluster.helpers.rabbitmq_kit import options
from cluster.helpers.servers_kit import running
from support.machine.lossy_proxy import LossyProxy
from support.queues.engine_kit import (
    Payload,
    batch,
    consume,
    fetch,
    fetch_soon,
    publish,
    receive,
    v1_message,
)
from support.rabbit.rabbitmq import RabbitMQ, Vhost
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


async def fetch_held(where: RabbitEngine, queue: str, owner: object) -> Delivery:
    """The first message of a queue, as soon as there is one."""
    async with asyncio.timeout(TIMEOUT):
        while not (got := await where.fetch(queue, client="r", owner=owner, messages=1)):
            await asyncio.sleep(0.01)
    return got[0]


# --- several servers ----------------------------------------------------------------------------


async def test_servers_share_queues_exchanges_and_owners(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as first, running(vhost, topology) as second:
        spec = QueueSpec("q", owner="ann", max_tries=7)
        await first.declare_queue(spec)
        await first.declare_exchange(ExchangeSpec("e", ExchangeType.TOPIC, "ann"))
        await first.bind(Binding("e", "q", "a.#"))
        (confirmed,) = await publish(second, batch("a.b", exchange="e"))
        assert confirmed.queues == 1
        assert second.queue("q").spec == spec
        assert second.exchange("e") == ExchangeSpec("e", ExchangeType.TOPIC, "ann")
        with pytest.raises(PreconditionFailed, match="max_tries"):
            await second.declare_queue(QueueSpec("q"))
        _, consumer = await consume(first)
        await until_async(lambda: bool(consumer.got), "a delivery")
        assert await second.delete_queue("q") == 0
        await until_async(lambda: bool(consumer.ended), "the end of the consumer")
        with pytest.raises(NotFound):
            await fetch(first)


async def test_another_client_gets_what_one_refuses(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, broken = await consume(found, client="broken")
        _, working = await consume(found, client="working")
        broken.on_delivery = lambda each: found.nack(
            broken, each.tag, None, requeue=True, delay_ms=0
        )
        sent = [batch() for _ in range(6)]
        await publish(found, *sent)
        await until_async(
            lambda: len(set(working.ids())) == 6, "all of them, at the one that works"
        )
        assert broken.got


async def test_a_server_that_dies_loses_nothing(vhost: Vhost, topology: PostgresTopology) -> None:
    async with running(vhost, topology) as first, running(vhost, topology) as second:
        await first.declare_queue(QueueSpec("q"))
        sent = [batch(count=2) for _ in range(5)]
        await publish(first, *sent)
        _, consumer = await consume(first)
        await until_async(lambda: len(consumer.got) == 5, "all of them")
        await first.ack(consumer, consumer.got[0].tag, None)
        await first.nack(consumer, consumer.got[1].tag, 0b01, requeue=False)
        assert len(await first.peek("dead.q", batches=9)) == 1
        # This one still waits for the rest of its batch, so RabbitMQ doesn't know of it.
        await first.nack(consumer, consumer.got[2].tag, 0b01, requeue=False)
        # As if it was killed: its connections end, and it does nothing more.
        first._tasks.running = False
        for waiting in first._returns._partly_dead.values():
            if waiting.timer is not None:
                waiting.timer.cancel()
        await first._pool.close()
        await first._reading.close()
        await first._writing.close()
        _, other = await consume(second)
        await until_async(lambda: len(other.got) == 4, "what was not acknowledged")
        assert [each.live for each in other.got] == [0b11] * 4
        assert set(other.ids()) == {each.header.batch_id for each in sent[1:]}
        assert all(each.redelivered for each in other.got)
        assert (await fetch_soon(second, "dead.q")).live == 0b01


@pytest.mark.needs("v1")
async def test_messages_of_1x_are_known_to_all_servers(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    """Their clients have no Inbox, which would drop what comes twice."""
    async with running(vhost, topology) as first, running(vhost, topology) as second:
        await first.declare_queue(QueueSpec("q"))
        sent = [v1_message(f"m-{number}") for number in range(3)]
        await publish(first, *sent)
        assert all(each.duplicate for each in await publish(second, *sent))
        _, consumer = await consume(first, v1=True)
        await until_async(lambda: len(consumer.got) == 3, "all of them")
        assert not await second.requeue(sent[0].header.batch_id, client="old")
        await until_async(
            lambda: len(consumer.got) == 4, "the first again, by the server that has it"
        )
        for each in consumer.got[1:3]:
            await first.ack(consumer, each.tag, None)
        # Simulate a kill: the server sends nothing more, not even its pending frames.
        first._tasks.running = False
        for connection in first._reading, first._writing:
            await connection.close()
        await first._pool.close()
        _, other = await consume(second, v1=True)
        await until_async(lambda: bool(other.got), "what was not acknowledged")
        assert other.ids() == [sent[0].header.batch_id]


async def test_a_dead_letter_keeps_its_payload_when_its_message_is_published_again(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    payload, owner = Payload(), object()

    async def fail(*_: object) -> None:
        raise CatalogError("unavailable")

    async with running(vhost, topology) as first, running(vhost, topology) as second:
        await first.declare_queue(QueueSpec("q"))
        await payload.store(first, 1)
        with monkeypatch.context() as patch:
            patch.setattr(topology.payloads, "manifest_confirmed", fail)
            with pytest.raises(Unavailable) as refused:  # though RabbitMQ has the message
                await first.publish(payload.part(0, "q"))
        assert refused.value.maybe_stored
        assert await topology.payloads.abandon(now_ms() + 1) == []
        (got,) = await first.fetch("q", client="r", owner=owner, messages=1)
        await first.nack(owner, got.tag, None, requeue=False)
        dead = await fetch_held(first, "dead.q", owner)
        await publish(second, payload.part(0, "q"))
        again = await fetch_held(second, "q", owner)
        await second.ack(owner, again.tag, None)
        await asyncio.sleep(0.3)
        assert await first.read(owner, dead.tag, 1)
        await first.ack(owner, dead.tag, None)
        await payload.gone(first)


async def test_a_payload_that_a_full_queue_has_refused_can_be_abandoned(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    payload = Payload()
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q", max_messages=1))
        await payload.store(found, 1)
        await publish(found, batch())
        with pytest.raises(QueueFull):
            while True:  # RabbitMQ takes one or two more
                await found.publish(batch())
        with pytest.raises(QueueFull):
            await found.publish(payload.part(0, "q"))
        (abandoned,) = await topology.payloads.abandon(now_ms() + 1)
        assert abandoned.name == payload.queue


async def test_a_payload_stays_until_all_copies_of_a_dead_letter_are_made(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    payload, owner, late = Payload(), object(), asyncio.Event()
    async with running(vhost, topology) as found:
        await found.declare_exchange(ExchangeSpec("dead", ExchangeType.FANOUT))
        for name in "a", "b":
            await found.declare_queue(QueueSpec(name))
            await found.bind(Binding("dead", name))
        await found.declare_queue(QueueSpec("q", dead_letter_exchange="dead"))
        await payload.store(found, 1)
        await publish(found, payload.part(0, "q"))
        send = found._returns._send

        async def send_late(entry: QueueEntry, name: str) -> None:
            if name == "b":
                await late.wait()
            await send(entry, name)

        monkeypatch.setattr(found._returns, "_send", send_late)
        (got,) = await found.fetch("q", client="r", owner=owner, messages=1)
        rejecting = asyncio.ensure_future(found.nack(owner, got.tag, None, requeue=False))
        first = await fetch_held(found, "a", owner)
        await found.ack(owner, first.tag, None)
        await asyncio.sleep(0.3)
        late.set()
        await rejecting
        second = await fetch_held(found, "b", owner)
        assert await found.read(owner, second.tag, 1)
        await found.ack(owner, second.tag, None)
        await payload.gone(found)


async def test_many_returned_batches_keep_their_order(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    """RabbitMQ has reordered batches when more than 32 were requeued at the same time."""
    sent = [batch() for _ in range(300)]
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        await publish(found, *sent)
        for _ in range(2):
            _, consumer = await consume(found, credit=200)
            await until_async(lambda: len(consumer.got) == 200, "as many as it takes")  # noqa: B023
            assert consumer.ids() == [each.header.batch_id for each in sent[:200]]
            found.release(consumer)
            await until_async(lambda: not found._readers.of("q"), "the end of its reader")
        _, consumer = await consume(found, credit=200)
        await until_async(lambda: len(consumer.got) == 200, "as many as it takes")
    async with running(vhost, topology) as found:
        consumer = await receive(found, len(sent))
        assert consumer.ids() == [each.header.batch_id for each in sent]


async def test_an_ack_settles_nothing_that_is_on_its_way_back(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    """RabbitMQ is told to settle all up to a number, when a server has settled all of them."""
    sent = [batch() for _ in range(40)]
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        await publish(found, *sent)
        await until_async(lambda: len(consumer.got) == 40, "all of them")
        (reader,) = found._readers.of("q")
        *others, _ = reader._unacked
        returning = asyncio.ensure_future(reader.requeue(others, reader.channel))
        await asyncio.sleep(0)
        await found.ack(consumer, consumer.got[39].tag, None)
        await returning
    async with running(vhost, topology) as found:
        consumer = await receive(found, 39)
        assert set(consumer.ids()) == {each.header.batch_id for each in sent[:39]}


async def test_an_ack_settles_nothing_that_the_same_client_fetches(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer to a request for one message can come later than a delivery behind it."""
    sent = [batch() for _ in range(3)]
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        number, consumer = await consume(found, credit=1)
        await publish(found, *sent)
        await until_async(lambda: len(consumer.got) == 1, "as many as it may have")
        (reader,) = found._readers.of("q")
        get = reader.channel.basic_get

        async def get_late(queue: str) -> object:
            answer = await get(queue)
            await found.ack(consumer, consumer.got[0].tag, None)
            found.add_credit(number, 1)
            await until_async(lambda: len(consumer.got) == 2, "the one behind it")
            await found.ack(consumer, consumer.got[1].tag, None)
            await asyncio.sleep(0.1)
            return answer

        monkeypatch.setattr(reader.channel, "basic_get", get_late)
        (fetched,) = await found.fetch("q", client="r", owner=object(), messages=1)
        assert fetched.batch_id == sent[1].header.batch_id
    async with running(vhost, topology) as found:
        assert (await receive(found, 1)).ids() == [fetched.batch_id]


async def test_a_client_that_wants_more_gets_it_in_order(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    """RabbitMQ delivers again what is on its way to a cancelled consumer, behind newer batches."""
    sent = [batch(size=1000 << number // 40) for number in range(400)]
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        number, consumer = await consume(found, credit=2)

        def acknowledge(each: Delivery) -> None:
            found.ack(consumer, each.tag, None)
            found.add_credit(number, 2)

        consumer.on_delivery = acknowledge
        for at in range(0, len(sent), 50):
            await publish(found, *sent[at : at + 50])
        await until_async(lambda: len(consumer.got) >= len(sent), "all of them")
        assert consumer.ids() == [each.header.batch_id for each in sent]


async def test_what_comes_back_keeps_its_order_for_a_client_that_is_back(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = [batch() for _ in range(120)]
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        await publish(found, *sent)
        _, consumer = await consume(found, credit=100)
        await until_async(lambda: len(consumer.got) == 100, "as many as it takes")
        (reader,) = found._readers.of("q")
        back, requeue = asyncio.Event(), reader.requeue

        async def come_back_first(tags: list[int], channel: Any) -> None:
            back.set()
            await requeue(tags, channel)

        monkeypatch.setattr(reader, "requeue", come_back_first)
        found.release(consumer)
        await back.wait()
        consumer = await receive(found, len(sent))
        assert consumer.ids() == [each.header.batch_id for each in sent]


async def test_lost_connections_are_made_again(vhost: Vhost, topology: PostgresTopology) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        await publish(found, batch())
        await until_async(lambda: len(consumer.got) == 1, "a delivery")
        vhost.node.evaluate(
            '[rabbit_networking:close_connection(element(6, Each), <<"test">>) || Each <- '
            f'rabbit_connection_tracking:list(<<"{vhost.name}">>)]'
        )
        await until_async(lambda: len(consumer.got) == 2, "it again")
        assert consumer.ids()[0] == consumer.ids()[1]
        (reader,) = found._readers.of("q")
        assert reader.order is not None  # should its node come back, and take it for alive
        await found.ack(consumer, consumer.got[0].tag, None)  # late, and no error
        await found.ack(consumer, consumer.got[1].tag, None)
        await publish(found, batch())
        await until_async(lambda: len(consumer.got) == 3, "the next")


async def test_a_batch_that_comes_while_its_node_is_checked_is_acknowledged_alone(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new channel numbers its deliveries anew: the ack of an old number would settle others."""
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        await publish(found, *[batch() for _ in range(5)])
        await until_async(lambda: len(consumer.got) == 5, "all of them")
        for each in consumer.got:
            await found.ack(consumer, each.tag, None)
        (reader,) = found._readers.of("q")
        await reader.flush()
        late, others = batch(), [batch() for _ in range(5)]
        look = reader.channel.queue_declare

        async def look_long(*args: object, **named: object) -> object:
            answer = await look(*args, **named)
            await publish(found, late)
            await until_async(lambda: len(consumer.got) == 6, "the late one")
            return answer

        monkeypatch.setattr(reader.channel, "queue_declare", look_long)
        reader._heard -= 3600
        assert reader.is_silent()
        assert await reader.delivers()
        await publish(found, *others)
        sent = {each.header.batch_id for each in others}
        await until_async(lambda: sent <= set(consumer.ids()), "the others")
        await found.ack(consumer, consumer.got[5].tag, None)
    async with running(vhost, topology) as found:
        _, consumer = await consume(found)
        await until_async(lambda: sent <= set(consumer.ids()), "what was not acknowledged")
        assert set(consumer.ids()) == sent


async def test_work_on_a_message_of_a_lost_channel_acknowledges_no_other(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        await publish(found, batch())
        await until_async(lambda: len(consumer.got) == 1, "a delivery")
        await found.ack(consumer, consumer.got[0].tag, None)
        (reader,) = found._readers.of("q")
        await reader.flush()
        declare, may_go_on, held = found._declarations.queue, asyncio.Event(), []

        async def declare_late(spec: QueueSpec) -> None:
            held.append(spec)
            await may_go_on.wait()
            await declare(spec)

        monkeypatch.setattr(found._declarations, "queue", declare_late)
        connection = await aiormq.connect(vhost.node.url(vhost.name))
        channel = await connection.channel()
        await channel.basic_publish(b"not a batch", routing_key="q")
        await connection.close()
        await until_async(lambda: len(held) == 1, "the message that is set aside")
        sent = batch()
        await publish(found, sent)  # the third on this channel, and the second on the next
        await until_async(lambda: len(consumer.got) == 2, "the batch behind it")
        reader.connection.leave()
        await until_async(lambda: len(consumer.got) == 3 and len(held) == 2, "both again")
        may_go_on.set()
        await until_async(
            lambda: vhost.counts().get("ciphermq.foreign") == 2, "the end of that work"
        )
    async with running(vhost, topology) as found:
        _, consumer = await consume(found)
        await until_async(lambda: bool(consumer.got), "what was not acknowledged")
        assert consumer.ids() == [sent.header.batch_id]


async def test_a_lost_connection_changes_no_order(vhost: Vhost, topology: PostgresTopology) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        sent = [batch() for _ in range(200)]
        publishing = []
        for number, each in enumerate(sent):
            publishing.append(asyncio.ensure_future(found.publish(each)))
            if number % 50 == 49:
                await publishing[number - 25]
                found._writing.leave()
        await asyncio.gather(*publishing)
        _, consumer = await consume(found)
        consumer.on_delivery = lambda each: found.ack(consumer, each.tag, None)
        await until_async(lambda: len(set(consumer.ids())) == len(sent), "all of them")
        assert list(dict.fromkeys(consumer.ids())) == [each.header.batch_id for each in sent]


async def test_a_reader_remembers_what_clients_had_before_a_lost_channel(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    """RabbitMQ may give the next consumer new batches first, and then what the last one had."""
    sent = [batch() for _ in range(6)]
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        await publish(found, *sent[:3])
        await until_async(lambda: len(consumer.got) == 3, "the first ones")
        await found.ack(consumer, consumer.got[0].tag, None)
        consumer.writable = False
        await publish(found, *sent[3:])
        (reader,) = found._readers.of("q")
        await until_async(lambda: reader.queue.messages == 5, "those behind them")
        reader.connection.leave()
        await until_async(lambda: bool(reader._before), "the loss")
        assert set(reader._before) == {each.header.batch_id.hex() for each in sent[:3]}
        consumer.writable = True
        found.resume(consumer)
        await until_async(lambda: len(consumer.got) == 8, "all but the first, two of them again")
        assert consumer.ids()[3:] == [each.header.batch_id for each in sent[1:]]


async def test_batches_that_are_sent_again_do_not_wait_for_each_other(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No resent batch names a later batch as its predecessor."""
    monkeypatch.setattr("ciphermq.cluster.engine.deliveries.intake._REORDER_TIMEOUT", 3600.0)
    async with running(vhost, topology) as found:
        found._declarations.on_missing = lambda _: None  # the batches are to find it gone
        await found.declare_queue(QueueSpec("q"))
        vhost.node.api("DELETE", f"queues/{vhost.quoted}/q")
        sent = [batch() for _ in range(3)]
        refusals = await asyncio.gather(*map(found.publish, sent), return_exceptions=True)
        assert all(isinstance(each, Unavailable | AfterRefusal) for each in refusals)
        _, consumer = await consume(found)
        (reader,) = found._readers.of("q")
        reader.order = ArrivalOrder()
        reader.order.add(None, "earlier", sender="sender", after="", now=0)
        await publish(found, *sent)
        await until_async(lambda: len(consumer.got) == 3, "all of them, at once")
        assert consumer.ids() == [each.header.batch_id for each in sent]


async def test_a_batch_is_held_back_for_its_time_and_only_for_an_open_reader(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.cluster.engine.deliveries.intake._REORDER_TIMEOUT", 3600.0)
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        (reader,) = found._readers.of("q")

        async def hold() -> ArrivalOrder[object]:
            order = reader.order = ArrivalOrder()
            order.add(None, "earlier", sender="sender", after="", now=0)
            found._ingress._last["sender", "q"] = "one that never comes"
            await publish(found, batch())
            await until_async(lambda: len(order) == 1, "a batch that is held back")
            return order

        order = await hold()
        found._intake._check_held(reader, order)  # by the timer of an earlier one
        assert len(order) == 1
        monkeypatch.setattr("ciphermq.cluster.engine.deliveries.intake._REORDER_TIMEOUT", 0.0)
        found._intake._check_held(reader, order)
        await until_async(lambda: len(consumer.got) == 1, "the batch")
        await found.ack(consumer, consumer.got[0].tag, None)

        monkeypatch.setattr("ciphermq.cluster.engine.deliveries.intake._REORDER_TIMEOUT", 3600.0)
        order = await hold()
        await found.delete_queue("q")
        monkeypatch.setattr("ciphermq.cluster.engine.deliveries.intake._REORDER_TIMEOUT", 0.0)
        found._intake._check_held(reader, order)
        assert reader.closed
        assert found._store.size == 0


async def test_large_batches_come_whole_though_connections_are_lost(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        (reader,) = found._readers.of("q")

        def taken(delivery: Delivery) -> None:
            found.ack(consumer, delivery.tag, None)
            if len(consumer.got) % 10 == 5:  # a part of the next one has come
                reader.connection.leave()
            if len(consumer.got) % 10 == 0:
                found._writing.leave()

        consumer.on_delivery = taken
        sent = [batch(size=1 << 20, filler=number) for number in range(30)]
        await asyncio.gather(*map(found.publish, sent))
        await until_async(lambda: len(set(consumer.ids())) == len(sent), "all of them")
        bodies = {each.header.batch_id: each.sealed for each in sent}
        assert all(bodies[each.batch_id] == each.sealed for each in consumer.got)


async def test_a_connection_that_ends_between_two_frames_is_made_again(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        await publish(found, batch())
        publishing = [asyncio.ensure_future(found.publish(batch())) for _ in range(500)]
        await publishing[0]
        # aiormq closes the connection in this way when the stream ends between two frames.
        await (await found._writing.open()).close(None)
        assert not publishing[-1].done()
        await asyncio.gather(*publishing)


async def test_the_publisher_fails_over_from_a_node_that_confirms_nothing(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher, "_FAILOVER_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(connections.random, "randrange", lambda _: 1)
    async with LossyProxy(vhost.node.port) as proxy:
        nodes = (("127.0.0.1", proxy.port), ("127.0.0.1", vhost.node.port))
        async with running(vhost, topology, nodes=nodes) as found:
            await found.declare_queue(QueueSpec("q"))
            found._writing._next = 0
            await publish(found, batch())
            assert found._writing.node == nodes[0]
            monkeypatch.setattr(publisher, "_FAILOVER_TIMEOUT", 0.2)
            found._publisher._failover_timeout = 0.2
            proxy.answers = False
            await publish(found, batch())


async def test_what_waits_long_comes_again_in_its_time(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    """RabbitMQ would close a channel whose deliveries wait for half an hour."""
    stands_at: int | None = now_ms()

    def read_clock() -> int:
        """Stand still at first, so that the delay can't end while the batch is requeued."""
        return stands_at or now_ms()

    clock = BrokerClock(read_clock, read_clock, read_clock)
    async with running(vhost, topology, clock=clock) as found:
        await found.declare_queue(QueueSpec("q"))
        _, consumer = await consume(found)
        await publish(found, batch(), batch())
        await until_async(lambda: len(consumer.got) == 2, "both")
        await found.nack(consumer, consumer.got[0].tag, None, requeue=True, delay_ms=1500)
        (reader,) = found._readers.of("q")
        (before,) = reader.queue.held_back
        await found._manager.requeue_ready(reader)
        await until_async(lambda: len(reader.queue.held_back) == 1, "it again, delayed as before")
        (after,) = reader.queue.held_back
        assert after is not before
        assert len(consumer.got) == 2
        stands_at = None
        await until_async(lambda: len(consumer.got) == 3, "its time")
        assert consumer.got[2].batch_id == consumer.got[0].batch_id
        assert consumer.got[2].redeliveries == 1
        assert found.queue("q").messages_unacked == 2


async def test_times_may_be_longer_than_those_of_rabbitmq(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    year = 365 * 86_400_000
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q", ttl_ms=year, max_bytes=2**39, max_messages=10**7))
        await publish(found, batch(expires_ms=now_ms() + year))
        assert len(await fetch(found)) == 1


async def test_many_clients_have_several_connections(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "MAX_CHANNELS", 2)
    async with running(vhost, topology) as found:
        await found.declare_queue(QueueSpec("q"))
        consumers = [(await consume(found, client=f"client {n}", credit=1))[1] for n in range(5)]
        await publish(found, *[batch() for _ in consumers])
        await until_async(lambda: all(each.got for each in consumers), "one for each")
        assert len(found._pool) == 4  # for five clients, and two queues of the servers' own


async def test_a_connection_has_fewer_channels_where_rabbitmq_allows_fewer(
    rabbitmq_alone: RabbitMQ, topology: PostgresTopology
) -> None:
    node = rabbitmq_alone.start("blue")
    node.evaluate("application:set_env(rabbit, channel_max, 8)")
    try:
        with node.vhost() as where:
            async with running(where, topology) as found:
                await found.declare_queue(QueueSpec("q"))
                clients = [f"client {number}" for number in range(12)]
                consumers = [(await consume(found, client=name, credit=1))[1] for name in clients]
                await publish(found, *[batch() for _ in consumers])
                await until_async(lambda: all(each.got for each in consumers), "one for each")
                assert not any(each.got[0].redelivered for each in consumers)
    finally:
        node.evaluate("application:set_env(rabbit, channel_max, 2047)")


# --- stopping -----------------------------------------------------------------------------------


async def test_the_engine_can_stop_at_any_moment(
    vhost: Vhost, topology: PostgresTopology, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The engine's own timeouts would end a stop that hangs, and so hide the fault.
    monkeypatch.setattr("ciphermq.cluster.engine.engine._STOP_TIMEOUT", 3600.0)
    for step in range(12):
        async with asyncio.timeout(TIMEOUT), running(vhost, topology, timeout=3600.0) as found:
            await found.declare_queue(QueueSpec("q"))
            if step % 2:
                await consume(found)
            await asyncio.sleep(step / 1000)


async def test_a_cancelled_request_leaves_the_shared_connection_open(vhost: Vhost) -> None:
    """Each request is cancelled one turn of the event loop later than the previous one."""
    cluster = connections.ClusterConnection(options(vhost), "test")
    connection = await cluster.open()
    try:
        for turns in range(30):
            closing = asyncio.create_task(connections.close_channel(await cluster.channel()))
            for _ in range(turns):
                await asyncio.sleep(0)
            await end_tasks(closing)
            await connections.close_channel(await cluster.channel())
            assert not connection.is_closed
    finally:
        await cluster.close()


async def test_a_late_answer_to_a_channels_close_leaves_the_connection_open(vhost: Vhost) -> None:
    cluster = connections.ClusterConnection(options(vhost), "test")
    connection = await cluster.open()
    try:
        channel, transport = await cluster.channel(), connection._streams[1].transport
        connection.connection_tune.heartbeat = 0.05  # aiormq's timeout for that answer
        transport.pause_reading()
        asyncio.get_running_loop().call_later(0.3, transport.resume_reading)
        await connections.close_channel(channel)
        await connections.close_channel(await cluster.channel())
        assert not connection.is_closed
    finally:
        await cluster.close()


async def test_a_task_ends_though_it_takes_its_cancellation_for_an_error() -> None:
    async def stubborn() -> None:
        for _ in range(2):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(3600)
        await asyncio.sleep(3600)

    task = asyncio.create_task(stubborn())
    await asyncio.sleep(0)
    async with asyncio.timeout(TIMEOUT):
        await end_tasks(task)
    assert task.cancelled()
