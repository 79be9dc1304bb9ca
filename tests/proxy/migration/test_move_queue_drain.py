"""Messages between two real nodes: all arrive, in order, exactly as they were."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import aiormq
import pytest

from ciphermq._common import limits
from ciphermq.errors import CipherMQError, MoveError
from ciphermq.proxy.migration import limits as migration_limits
from ciphermq.proxy.migration.amqp_client import MOVE_FRAME_MAX
from ciphermq.proxy.migration.message import MovedMessage
from ciphermq.proxy.migration.moved_queue import (
    ASIDE,
    Drained,
    MovedQueue,
    exchange_for,
    is_ours,
    temporary_name,
)
from ciphermq.proxy.migration.queue_drain import MOVE_IN_FLIGHT, QueueDrain
from proxy.helpers.draining import channel_to, links, read, ways
from support.rabbit.rabbitmq import Node, Vhost, wait_until

pytestmark = pytest.mark.extended

Properties = aiormq.spec.Basic.Properties


@pytest.fixture
def old(blue: Node) -> Iterator[Vhost]:
    with blue.vhost() as vhost:
        yield vhost


@pytest.fixture
def new(green: Node) -> Iterator[Vhost]:
    with green.vhost() as vhost:
        yield vhost


def declare(name: str, *vhosts: Vhost, durable: bool = True, **arguments: object) -> None:
    canonical_arguments = {
        f"x-{each.replace('_', '-')}": value for each, value in arguments.items()
    }
    for vhost in vhosts:
        body = {"durable": durable, "arguments": canonical_arguments}
        vhost.node.api("PUT", f"queues/{vhost.quoted}/{name}", body)


async def fill(vhost: Vhost, queue: str, count: int, *, size: int = 0) -> None:
    """`count` numbered messages, confirmed."""
    connection = await aiormq.connect(vhost.node.url(vhost.name))
    channel = await connection.channel(publisher_confirms=False)
    for number in range(count):
        body = b"%d" % number
        await channel.basic_publish(body.ljust(size), routing_key=queue)
    await connection.close()
    wait_until(lambda: vhost.counts()[queue] == count)


async def drain(source: Vhost, target: Vhost, *queues: MovedQueue) -> Drained:
    drained = Drained()
    async with links(source, target) as (frm, to):
        work = QueueDrain(frm, to, help=ways(source, target))
        await work.prepare()
        for queue in queues:
            await work.run(queue, drained)
    return drained


async def test_everything_about_a_message_stays(old: Vhost, new: Vhost) -> None:
    declare("kept", old, new)
    when = dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC)
    sent = Properties(
        content_type="text/plain",
        content_encoding="utf-8",
        headers={
            "text": "ä",
            "small": -3,
            "large": 2**40,
            "real": 0.1,
            "flag": True,
            "nothing": None,
            "when": when,
            "bytes": bytearray(b"\x00\xce\xff"),
            "table": {"list": [1, "two", {"three": 3}]},
        },
        delivery_mode=2,
        priority=7,
        correlation_id="correlation",
        reply_to="amq.rabbitmq.reply-to.somebody",
        expiration="3600000",
        message_id="id",
        timestamp=when,
        message_type="type",
        app_id="app",
    )
    async with channel_to(old) as channel:
        await channel.basic_publish(b"body \xce\x00", routing_key="kept", properties=sent)
        taken = await channel.basic_get("kept", no_ack=False)
        raw = taken.header.properties.marshal()
        await channel.basic_nack(taken.delivery.delivery_tag, requeue=True)
    drained = await drain(old, new, MovedQueue("kept"))
    assert (drained.moved, drained.expiring) == (1, True)
    (got,) = await read(new, "kept")
    assert got.body == b"body \xce\x00"
    assert got.header.properties.marshal() == raw
    assert (got.delivery.exchange, got.delivery.routing_key) == ("", "kept")
    assert old.counts() == {"kept": 0}


async def test_thousands_keep_their_order(old: Vhost, new: Vhost) -> None:
    count = migration_limits.MOVE_PREFETCH * 3 + 17
    declare("many", old, new)
    await fill(old, "many", count)
    assert (await drain(old, new, MovedQueue("many"))).moved == count
    assert [int(each.body) for each in await read(new, "many")] == list(range(count))


async def test_large_and_empty_messages_are_moved_unchanged(old: Vhost, new: Vhost) -> None:
    declare("sizes", old, new)
    largest = min(20_000_000, old.node.size_limit())  # RabbitMQ 4 accepts only 16 MiB
    bodies = [b"", b"x" * largest, b"y", b"z" * (MOVE_FRAME_MAX - 8), b"\xce" * 131_073]
    async with channel_to(old) as channel:
        for body in bodies:
            await channel.basic_publish(body, routing_key="sizes")
    assert (await drain(old, new, MovedQueue("sizes"))).moved == len(bodies)
    assert [each.body for each in await read(new, "sizes")] == bodies


async def test_a_queue_larger_than_the_in_flight_limit_is_moved_in_order(
    old: Vhost, new: Vhost
) -> None:
    size = MOVE_IN_FLIGHT // 12
    declare("heavy", old, new)
    await fill(old, "heavy", 40, size=size)
    assert (await drain(old, new, MovedQueue("heavy"))).moved_bytes > 40 * size
    assert [int(each.body) for each in await read(new, "heavy")] == list(range(40))


async def test_a_message_goes_to_its_queue_only_and_keeps_its_key(old: Vhost, new: Vhost) -> None:
    declare("one", old, new)
    declare("two", old, new)
    for vhost in (old, new):
        for queue in ("one", "two"):
            where = f"bindings/{vhost.quoted}/e/amq.topic/q/{queue}"
            vhost.node.api("POST", where, {"routing_key": "#"})
    async with channel_to(old) as channel:
        await channel.basic_publish(b"both", exchange="amq.topic", routing_key="a.b.c")
        copies = Properties(headers={"CC": ["two"]})
        await channel.basic_publish(b"copied", routing_key="one", properties=copies)
        await channel.basic_publish(b"named", routing_key="two")
    await drain(old, new, MovedQueue("one"), MovedQueue("two"))
    assert new.counts() == {"one": 2, "two": 3}
    one, two = await read(new, "one"), await read(new, "two")
    assert [each.body for each in one] == [b"both", b"copied"]
    assert [each.body for each in two] == [b"both", b"copied", b"named"]
    assert [each.delivery.routing_key for each in one] == ["a.b.c", "one"]
    assert one[1].header.properties.headers == {"CC": ["two"]}
    names = [each["name"] for each in new.node.api("GET", f"exchanges/{new.quoted}")]
    assert not any(is_ours(name) for name in names)


@pytest.mark.parametrize(
    ("queue", "arguments"),
    [
        (MovedQueue("quorum", exclusive=False), {"queue_type": "quorum"}),
        (MovedQueue("lazy"), {"queue_mode": "lazy"}),
        (MovedQueue("single", exclusive=False), {"single_active_consumer": True}),
        (MovedQueue("bounded"), {"max_length": 500, "overflow": "reject-publish"}),
    ],
    ids=lambda each: each.name if isinstance(each, MovedQueue) else "",
)
async def test_each_type_of_queue_is_moved_in_order(
    old: Vhost, new: Vhost, queue: MovedQueue, arguments: dict[str, Any]
) -> None:
    declare(queue.name, old, new, **arguments)
    await fill(old, queue.name, 400)
    assert (await drain(old, new, queue)).moved == 400
    assert [int(each.body) for each in await read(new, queue.name)] == list(range(400))


async def test_priorities_are_kept_in_order(old: Vhost, new: Vhost) -> None:
    declare("ranked", old, new, max_priority=3)
    async with channel_to(old) as channel:
        for number in range(40):
            properties = Properties(priority=number % 4)
            await channel.basic_publish(b"%d" % number, routing_key="ranked", properties=properties)
    expected = sorted(range(40), key=lambda number: (-(number % 4), number))
    await drain(old, new, MovedQueue("ranked"))
    assert [int(each.body) for each in await read(new, "ranked")] == expected


async def test_a_user_id_takes_the_tag_impersonator(old: Vhost, new: Vhost) -> None:
    user = f"writer-{old.name}"
    declare("signed", old, new)
    old.node.api("PUT", f"users/{user}", {"password": "pw", "tags": ""})
    rights = {"configure": "", "write": ".*", "read": ""}
    old.node.api("PUT", f"permissions/{old.quoted}/{user}", rights)
    try:
        url = f"amqp://{user}:pw@127.0.0.1:{old.node.port}/{old.quoted}"
        connection = await aiormq.connect(url)
        channel = await connection.channel(publisher_confirms=True)
        properties = Properties(user_id=user)
        await channel.basic_publish(b"mine", routing_key="signed", properties=properties)
        await connection.close()
    finally:
        old.node.api("DELETE", f"users/{user}")
    with pytest.raises(MoveError, match=f"user '{user}' published it.*impersonator"):
        await drain(old, new, MovedQueue("signed"))
    wait_until(lambda: old.counts() == {"signed": 1})
    assert new.counts() == {"signed": 0}


async def test_a_full_target_stops_and_loses_nothing(old: Vhost, new: Vhost) -> None:
    declare("full", old)
    declare("full", new, max_length=10, overflow="reject-publish")
    await fill(old, "full", 100)
    with pytest.raises(MoveError, match=r"'full'.*x-max-length"):
        await drain(old, new, MovedQueue("full"))
    wait_until(lambda: old.counts()["full"] + new.counts()["full"] >= 100)


@pytest.mark.parametrize(
    "bound", [{"capacity": 20}, {"capacity_bytes": 2000}], ids=["count", "bytes"]
)
@pytest.mark.parametrize("kind", ["classic", "auto-delete", "quorum"])
async def test_a_queue_with_more_than_it_takes_is_moved_whole(
    old: Vhost, new: Vhost, kind: str, bound: dict[str, int]
) -> None:
    """A queue exceeds its limit when its consumers leave and their unacked messages are
    requeued."""
    arguments = {"x-overflow": "reject-publish"}
    arguments |= {"x-queue-type": "quorum" if kind == "quorum" else "classic"}
    names = {"capacity": "x-max-length", "capacity_bytes": "x-max-length-bytes"}
    arguments |= {names[each]: value for each, value in bound.items()}
    body = {"durable": True, "auto_delete": kind == "auto-delete", "arguments": arguments}
    new.node.api("PUT", f"queues/{new.quoted}/bounded", body)
    declare("bounded", old)
    await fill(old, "bounded", 35, size=100)
    queue = MovedQueue("bounded", quorum_there=kind == "quorum", **bound)  # type: ignore[arg-type]
    assert (await drain(old, new, queue)).moved == 35
    wait_until(lambda: new.counts() == {"bounded": 35})
    assert [int(each.body) for each in await read(new, "bounded")] == list(range(35))


async def test_a_quorum_queues_deliveries_are_not_requeued(old: Vhost, new: Vhost) -> None:
    """A quorum queue drops messages that are requeued too often: here, at all."""
    declare("strict", old, new, queue_type="quorum", delivery_limit=0)
    async with channel_to(old) as channel:
        for number in range(100):
            properties = Properties(user_id=old.node.user if number == 30 else None)
            await channel.basic_publish(b"%d" % number, routing_key="strict", properties=properties)
    queue = MovedQueue("strict", exclusive=False, counts_returns=True)
    try:
        async with links(old, new) as (frm, to):
            # RabbitMQ would accept the user id of the target's own user, so pretend to be another.
            to.address = to.address._replace(user="somebody")
            work = QueueDrain(frm, to, help=ways(old, new))
            await work.prepare()
            with pytest.raises(MoveError, match="impersonator"):
                await work.run(queue, Drained())
        assert new.counts() == {"strict": 30}
        assert old.counts() == {"strict": 0}
        own = Vhost(old.node, temporary_name(ASIDE, old.name))
        assert own.counts() == {"strict": 70}
        await drain(own, new, MovedQueue("strict", wrap="off"))
        got = await read(new, "strict")
        assert [int(each.body) for each in got] == list(range(100))
        assert {each.delivery.exchange for each in got} == {""}
        assert got[30].header.properties.user_id == old.node.user
    finally:
        old.node.api("DELETE", f"vhosts/{quote(temporary_name(ASIDE, old.name))}")


async def test_a_large_message_that_is_refused_duplicates_none_before_it(
    old: Vhost, new: Vhost
) -> None:
    declare("sizes", old, new)
    await fill(old, "sizes", 50)
    async with channel_to(old) as channel:
        await channel.basic_publish(bytes(2 << 20), routing_key="sizes")
        await channel.basic_publish(b"last", routing_key="sizes")
    drained = Drained()
    async with links(old, new) as (frm, to):
        publish = to.publish

        def refuse(exchange: bytes, key: bytes, message: MovedMessage, **more: Any) -> None:
            publish(exchange if message.size < 1 << 20 else b"none", key, message, **more)

        to.publish = refuse  # type: ignore[method-assign]
        work = QueueDrain(frm, to)
        await work.prepare()
        with pytest.raises(MoveError, match="404"):
            await work.run(MovedQueue("sizes"), drained)
    assert drained.moved == 50
    wait_until(lambda: (old.counts(), new.counts()) == ({"sizes": 2}, {"sizes": 50}))


async def test_a_missing_queue_stops_and_loses_nothing(old: Vhost, new: Vhost) -> None:
    declare("here", old)
    await fill(old, "here", 3)
    with pytest.raises(MoveError, match="404 NOT_FOUND"):
        await drain(old, new, MovedQueue("here"))
    wait_until(lambda: old.counts() == {"here": 3})


async def test_another_consumer_is_waited_for_and_not_raced_with(old: Vhost, new: Vhost) -> None:
    declare("busy", old, new)
    await fill(old, "busy", 10)
    async with channel_to(old) as channel:
        await channel.basic_qos(prefetch_count=1)
        await channel.basic_consume("busy", lambda message: asyncio.sleep(0))
        async with links(old, new) as (frm, to):
            work = QueueDrain(frm, to, max_wait=0.2)
            await work.prepare()
            with pytest.raises(MoveError, match=r"'busy'.*consumer"):
                await work.run(MovedQueue("busy"), Drained())
        waiting = asyncio.create_task(drain(old, new, MovedQueue("busy")))
        await asyncio.sleep(0.2)
    assert (await waiting).moved == 10
    assert [int(each.body) for each in await read(new, "busy")] == list(range(10))


async def test_an_interrupted_drain_leaves_each_message_in_one_queue(
    old: Vhost, new: Vhost
) -> None:
    """Ctrl-C: what is under way arrives, the rest stays where it is."""
    count = 4 * migration_limits.MOVE_PREFETCH
    declare("cut", old, new)
    await fill(old, "cut", count)
    drained = Drained()
    async with links(old, new) as (frm, to):
        work = QueueDrain(frm, to)
        await work.prepare()
        running = asyncio.create_task(work.run(MovedQueue("cut"), drained))
        while drained.moved < 100 and not running.done():
            await asyncio.sleep(0)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    there = new.counts()["cut"]
    assert there == drained.moved >= 100
    here = count - there
    wait_until(lambda: old.counts()["cut"] == here)
    assert (await drain(old, new, MovedQueue("cut"))).moved == here
    assert [int(each.body) for each in await read(new, "cut")] == list(range(count))


@pytest.mark.parametrize("side", ["source", "target"])
async def test_a_connection_that_breaks_duplicates_a_few_and_loses_none(
    old: Vhost, new: Vhost, side: str
) -> None:
    count = 4 * migration_limits.MOVE_PREFETCH
    declare("torn", old, new)
    await fill(old, "torn", count)
    drained = Drained()
    async with links(old, new) as (frm, to):
        work = QueueDrain(frm, to)
        await work.prepare()
        running = asyncio.create_task(work.run(MovedQueue("torn"), drained))
        while drained.moved < 100 and not running.done():
            await asyncio.sleep(0)
        (frm if side == "source" else to).abort()
        (error,) = await asyncio.gather(running, return_exceptions=True)
        assert error is None or isinstance(error, CipherMQError)
    await drain(old, new, MovedQueue("torn"))
    numbers = [int(each.body) for each in await read(new, "torn")]
    assert list(dict.fromkeys(numbers)) == list(range(count))
    assert count <= len(numbers) <= count + migration_limits.MOVE_PREFETCH


def test_a_long_name_has_an_exchange_too() -> None:
    assert exchange_for("short") == "ciphermq.move.short"
    long = "ü" * 127
    assert len(exchange_for(long).encode()) <= limits.MAX_NAME
    assert exchange_for(long) != exchange_for("ö" * 127)
    assert is_ours(exchange_for(long))
