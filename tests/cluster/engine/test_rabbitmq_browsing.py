"""Looking at a queue in RabbitMQ takes few passes, and disturbs neither servers nor the order."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.cluster.engine.browsing import excerpts
from ciphermq.cluster.engine.browsing.redrive import Redriver
from ciphermq.cluster.engine.browsing.scan import QueueScan
from ciphermq.cluster.engine.reading import reader
from ciphermq.errors import NotFound
from ciphermq.protocol.topology import QueueSpec
from support.queues.engine_kit import consume, receive
from support.queues.operator_conformance import fill, fill_dead, listed
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
async def queue(first, monkeypatch):
    monkeypatch.setattr(excerpts, "_IDLE_TIMEOUT", 60.0)
    await first.declare_queue(QueueSpec("q"))


@pytest.fixture
def scans(monkeypatch):
    """The number of batches that each finished scan has read."""
    lengths, close = [], QueueScan.close

    async def record(scan):
        await close(scan)
        lengths.append(scan.taken)

    monkeypatch.setattr(QueueScan, "close", record)
    return lengths


async def test_listing_opening_and_redriving_read_each_batch_only_a_few_times(first, scans):
    dead = await fill_dead(first, 300)
    assert await listed(first, "dead.q", page=5) == dead
    assert sum(scans) < 3 * len(dead)
    scans.clear()
    for each in dead:
        await first.read_dead("dead.q", int.from_bytes(each))
    assert await first.redrive("dead.q") == len(dead)
    assert scans == [len(dead)] * 2
    assert await first._declarations.exact_counts("dead.q") == (0, 0)


async def test_listing_a_queue_again_takes_two_passes(first, scans):
    sent = await fill(first)
    await listed(first, "q")
    scans.clear()
    assert await listed(first, "q", page=3) == sent
    assert len(scans) == 2


async def test_repeated_peeks_do_not_read_a_whole_backlog(first, scans):
    await fill(first, 300)
    for _ in range(12):
        await first.peek("q", batches=10)
    assert max(scans) <= 10 + 12


async def test_two_servers_that_look_at_once_both_see_everything(first, second):
    sent = await fill(first)
    listings = [listed(each, "q", page) for each in (first, second) for page in (30, 100)]
    assert await asyncio.gather(*listings) == [sent] * 4
    assert (await receive(second, len(sent))).ids() == sent


async def test_a_dead_letter_that_another_server_has_dropped_is_not_shown(first, second):
    wanted = int.from_bytes((await fill_dead(first, 5))[2])
    await first.read_dead("dead.q", wanted)
    await second.drop_dead("dead.q", wanted)
    with pytest.raises(NotFound):
        await first.read_dead("dead.q", wanted)


async def test_dead_letters_that_this_server_has_prefetched_are_found(first):
    dead = await fill_dead(first, 20)
    sink = (await consume(first, "dead.q", credit=8))[1]
    await until_async(lambda: len(sink.got) == 8)
    for each in sink.got:
        await first.ack(sink, each.tag, None)
    await until_async(lambda: first._readers.of("dead.q")[0].queue.messages == 8)
    assert (await first.read_dead("dead.q", int.from_bytes(dead[9])))[0].batch_id == dead[9]
    assert await first.redrive("dead.q") == 12
    assert await listed(first, "q") == dead[8:]


async def test_a_cancelled_peek_keeps_the_order(first):
    sent = await fill(first)
    await listed(first, "q")
    peeking = asyncio.create_task(first.peek("q", batches=3))
    while not (first._browser.channels or peeking.done()):
        await asyncio.sleep(0)
    peeking.cancel()
    assert await listed(first, "q") == sent


async def test_a_receiver_that_stops_after_a_long_listing_keeps_the_order(first, monkeypatch):
    monkeypatch.setattr(reader, "_MAX_REFETCHED", 8)
    sent = await fill(first, count=8)
    await listed(first, "q")
    number, sink = await consume(first, credit=8)
    await until_async(lambda: bool(sink.got))
    await first.ack(sink, sink.got[0].tag, None)
    await first.cancel(number, release=True)
    await until_async(lambda: not first._readers.of("q"))
    assert (await receive(first, len(sent) - 1)).ids() == sent[1:]


async def test_a_reader_that_stops_just_after_an_ack_keeps_the_order(first):
    """The ack makes RabbitMQ send another batch, which races with the consumer's cancellation."""
    sent = await fill(first, 30)
    await listed(first, "q")
    for oldest in sent[:20]:
        number, sink = await consume(first, credit=2)
        await until_async(lambda: len(sink.got) == 2)  # noqa: B023
        assert sink.got[0].batch_id == oldest
        await first.ack(sink, sink.got[0].tag, None)
        await first.cancel(number, release=True)
        (reading,) = first._readers.of("q")
        await reading._send_acks()
        await first._manager.requeue_ready(reading)
    assert (await receive(first, 10)).ids() == sent[20:]


async def test_a_reader_that_is_stopping_holds_back_acks_until_it_has_stopped(first, monkeypatch):
    """An earlier ack would make RabbitMQ send another batch to the consumer that is cancelled."""
    await fill(first, 5)
    _, sink = await consume(first, credit=2)
    (reading,) = first._readers.of("q")
    await until_async(lambda: len(sink.got) == 2 and reading.consumers == 1)
    events, ack, cancel = [], reading.channel.basic_ack, reading.channel.basic_cancel

    async def record_ack(*arguments, **options):
        events.append("acked")
        await ack(*arguments, **options)

    async def cancel_after_a_clients_ack(tag):
        await first.ack(sink, sink.got[0].tag, None)
        await reading.channel.queue_declare("q", passive=True)  # leaves time to send the ack
        await cancel(tag)
        events.append("cancelled")

    monkeypatch.setattr(reading.channel, "basic_ack", record_ack)
    monkeypatch.setattr(reading.channel, "basic_cancel", cancel_after_a_clients_ack)
    await reading.stop()
    await until_async(lambda: "acked" in events)
    assert events == ["cancelled", "acked"]


async def test_a_reader_stops_even_if_a_batch_in_transit_never_arrives(first, monkeypatch):
    monkeypatch.setattr(reader, "_TRANSIT_TIMEOUT", 0.05)
    await fill(first, 5)
    _, sink = await consume(first, credit=1)
    await until_async(lambda: bool(sink.got))
    (reading,) = first._readers.of("q")
    reading._ignores_deliveries = True
    await first.ack(sink, sink.got[0].tag, None)
    await asyncio.wait_for(reading.stop(), TIMEOUT)
    assert not reading.consumers


async def test_a_redrive_with_a_count_does_not_wait_for_each_confirmation(first, monkeypatch):
    dead = await fill_dead(first, 50)
    events, publish = [], Redriver._publish

    async def record(*arguments):
        events.append("published")
        await publish(*arguments)
        events.append("confirmed")

    monkeypatch.setattr(Redriver, "_publish", record)
    assert await first.redrive("dead.q", messages=40) == 40
    assert events.index("confirmed") > 1
    assert await listed(first, "q") == dead[:40]
    assert await listed(first, "dead.q") == dead[40:]


async def test_the_count_of_dead_letters_falls_during_a_redrive(first, monkeypatch):
    """A client waits for a long redrive only while that count falls."""
    dead = await fill_dead(first, 70)
    remove = QueueScan.remove

    async def remove_and_await_count(scan, messages):
        await remove(scan, messages)
        await until_async(lambda: first.queue("dead.q").messages_ready == len(dead) - scan.taken)

    monkeypatch.setattr(QueueScan, "remove", remove_and_await_count)
    assert await first.redrive("dead.q") == len(dead)
