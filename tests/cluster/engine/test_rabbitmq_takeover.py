"""A consumer takes over from its predecessor at another server."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.cluster.engine import RabbitEngine
from ciphermq.cluster.engine.peers import roll_call
from ciphermq.cluster.engine.publishing import publisher
from ciphermq.cluster.engine.reading import reader, takeover
from ciphermq.errors import Superseded
from ciphermq.protocol.topology import QueueSpec
from support.queues.engine_kit import Consumer, batch, consume, publish
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def no_timer_helps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "_LINGER", 3600.0)
    monkeypatch.setattr(takeover, "_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(roll_call, "_ANSWER_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(publisher, "_FAILOVER_TIMEOUT", TIMEOUT)


@pytest.fixture
async def sent(first: RabbitEngine, second: RabbitEngine) -> list[bytes]:
    """The ids of the batches in the queue, once both servers answer roll calls."""
    await first.declare_queue(QueueSpec("q"))
    batches = [batch() for _ in range(20)]
    await publish(first, *batches)
    for engine in (first, second):
        assert (await engine._roll_call.ask("takeover", [])).complete
    return [each.header.batch_id for each in batches]


async def ids_of(consumer: Consumer, batches: int) -> list[bytes]:
    await until_async(lambda: len(consumer.got) >= batches, "the batches")
    return [each.batch_id for each in consumer.got]


@pytest.mark.parametrize("successor", ["at another server", "of another client"])
async def test_a_successor_gets_the_rest_in_order(
    first: RabbitEngine, second: RabbitEngine, sent: list[bytes], successor: str
) -> None:
    number, former = await consume(first, credit=8)
    await ids_of(former, 8)
    await first.cancel(number, release=True)
    if successor == "at another server":
        _, later = await consume(second)
    else:
        _, later = await consume(first, client="another")
    assert await ids_of(later, len(sent)) == sent


async def test_a_later_consumer_replaces_that_of_its_client_and_name(
    first: RabbitEngine, second: RabbitEngine, sent: list[bytes]
) -> None:
    _, of_another_client = await consume(first, credit=0, name="only", client="another")
    _, with_another_name = await consume(first, credit=0, name="other")
    number, former = await consume(first, credit=8, name="only")
    await ids_of(former, 8)
    await _let_the_clock_pass(first, second)
    _, later = await consume(second, name="only")
    assert await ids_of(later, len(sent)) == sent
    assert [(each[0], each[2]) for each in former.ended] == [(number, Superseded.code)]
    assert later.ended == of_another_client.ended == with_another_name.ended == []


@pytest.mark.usefixtures("sent")
async def test_a_late_announcement_ends_no_newer_consumer(
    first: RabbitEngine, second: RabbitEngine
) -> None:
    late: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(first._notices, "send", late.append)
        _, former = await consume(first, credit=0, name="only")
    await _let_the_clock_pass(first, second)
    _, later = await consume(second, credit=0, name="only")
    assert late
    for notice in late:
        second._on_notice(notice)
    await asyncio.sleep(0)
    await until_async(lambda: bool(former.ended), "the former consumer's end")
    assert not later.ended


async def test_a_server_that_does_not_answer_stops_no_consumer(
    first: RabbitEngine, second: RabbitEngine, sent: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, former = await consume(first, credit=8)
    await ids_of(former, 8)
    del first._roll_call.subjects["takeover"]
    monkeypatch.setattr(takeover, "_TIMEOUT", 0.1)
    _, later = await consume(second)
    assert await ids_of(later, 12) == sent[8:]


async def _let_the_clock_pass(first: RabbitEngine, second: RabbitEngine) -> None:
    began = first.clock.time_of_day()
    await until_async(lambda: second.clock.time_of_day() > began, "a later millisecond")
