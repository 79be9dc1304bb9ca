"""Nodes with other settings: a way on, a way back, and no loss and no duplicate."""

from __future__ import annotations

import asyncio
import json
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import aiormq
import pytest

from ciphermq.proxy.migration.main import DONE, LEFT, REFUSED
from ciphermq.proxy.migration.queue_drain import MOVE_IN_FLIGHT
from proxy.helpers.traffic import Consumer
from support.rabbit.moving import Site
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Node, RabbitMQ, wait_until
from support.waiting import TIMEOUT, scaled

pytestmark = pytest.mark.extended

COUNT = 300


@pytest.fixture
def site(
    rabbitmq_alone: RabbitMQ, crossing_alone: tuple[Proxy, int], tmp_path: Path
) -> Iterator[Site]:
    blue, green = rabbitmq_alone.start("blue"), rabbitmq_alone.start("green")
    with blue.vhost() as vhost:
        made = Site(*crossing_alone, vhost, green, tmp_path)
        try:
            yield made
        finally:
            made.close()


@contextmanager
def largest(node: Node, size: int) -> Iterator[None]:
    """The node takes messages of up to so many bytes, as RabbitMQ 4 does with fewer than 3."""
    before = node.size_limit()
    node.set_size_limit(size)
    try:
        yield
    finally:
        node.set_size_limit(before)


async def all_there(site: Site) -> None:
    consumer = Consumer(site.url, "kept", COUNT)
    async with asyncio.timeout(TIMEOUT):
        await consumer.run()
    assert consumer.seen == list(range(COUNT))


@pytest.mark.parametrize("way", ["on", "back"])
async def test_a_message_that_is_too_large_for_the_target_holds_nobody_up(
    site: Site, way: str
) -> None:
    """The message is reported, and stays at the source until it can move or the vhost moves
    back."""
    site.queue("kept", arguments={"x-queue-type": "quorum", "x-delivery-limit": 1})
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel(publisher_confirms=True)
    for number in range(COUNT):
        body = b"%d" % number
        await channel.basic_publish(
            body.ljust(2 << 20) if number == 150 else body, routing_key="kept"
        )
    await connection.close()
    with largest(site.green.node, 1 << 20):
        text = await site.move("--to", "green", expect=LEFT)
        assert re.search("1 messages.*'kept'.*farm blue", text)
        assert (site.farm, site.paused) == ("green", False)
        assert site.green.counts() == {"kept": COUNT - 1}
        await site.move("--to", "green", expect=LEFT)
        assert site.green.counts() == {"kept": COUNT - 1}
        if way == "back":
            await site.move("--back")
    if way == "on":
        await site.move("--to", "green")
    assert (site.farm, site.paused) == ("blue" if way == "back" else "green", False)
    consumer = Consumer(site.url, "kept", COUNT)
    async with asyncio.timeout(TIMEOUT):
        await consumer.run()
    assert consumer.seen == [*range(150), *range(151, COUNT), 150]
    names = {each["name"] for each in site.blue.node.api("GET", "vhosts")}
    assert not {name for name in names if name.startswith("ciphermq.")}


async def test_a_repeated_move_reports_a_stranded_message_that_the_target_refuses(
    site: Site,
) -> None:
    """The refused message leaves its queue, but is still at the source and must be reported."""
    site.queue("kept")
    await site.move("--to", "green")
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel(publisher_confirms=True)
    await channel.basic_publish(bytes(2 << 20), routing_key="kept")
    await connection.close()
    wait_until(lambda: not site.blue.node.api("GET", f"vhosts/{site.blue.quoted}/connections"))
    with largest(site.green.node, 1 << 20):
        text = await site.move("--to", "green", expect=LEFT)
    assert re.search("1 messages.*'kept'.*farm blue", text)
    await site.move("--to", "green")
    assert site.green.counts() == {"kept": 1}

    process = await site.start("--to", "green", "--json")
    output, _ = await process.communicate()
    assert process.returncode == REFUSED
    assert set(json.loads(output)) == {"error", "message"}
    # The manual tells the operator to wait for this sentence before stopping the old cluster.
    assert b"the old side has no clients or stranded messages" in output


async def test_a_refused_message_with_much_behind_it_holds_nobody_up(site: Site) -> None:
    """At the refusal, so much is in flight that the move has stopped reading from the source."""
    site.queue("kept")
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel(publisher_confirms=True)
    for number in range(60):
        size = (3 << 20) if number == 30 else MOVE_IN_FLIGHT // 20
        await channel.basic_publish((b"%d" % number).ljust(size), routing_key="kept")
    await connection.close()
    with largest(site.green.node, 2 << 20):
        async with asyncio.timeout(scaled(60)):
            await site.move("--to", "green", expect=LEFT)
    assert (site.farm, site.paused) == ("green", False)
    consumer = Consumer(site.url, "kept", 59)
    await consumer.run()
    assert consumer.seen == [*range(30), *range(31, 60)]


async def test_an_alarm_is_in_the_plan(site: Site) -> None:
    site.queue("kept")
    with site.green.node.memory_alarm():
        text = await site.move("--to", "green", expect=REFUSED)
    assert "PROBLEM: farm green" in text
    assert "memory alarm" in text


async def test_attempts_against_a_full_target_cost_no_delivery(site: Site) -> None:
    """Each message of a quorum queue may come back to it once: here it never does."""
    site.queue("kept", arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
    await site.fill("kept", COUNT)
    process = await site.start("--to", "green")
    await site.seen(process, "Pause vhost")
    with site.green.node.memory_alarm():
        for _ in range(2):
            await asyncio.sleep(2)
            if process.returncode is None:
                process.send_signal(signal.SIGINT)
            await process.communicate()
            process = await site.start("--to", "green")
            await site.seen(process, "Pause vhost")
    await process.communicate()
    await all_there(site)


async def test_clients_past_the_proxy_are_found_where_none_are_listed(site: Site) -> None:
    """`management_agent.disable_metrics_collector` leaves the API's list of connections empty."""
    blue, key = site.blue.node, "rabbitmq_management_agent, disable_metrics_collector"
    past = await aiormq.connect(blue.url(site.vhost))
    behind = await aiormq.connect(site.url)
    blue.evaluate(f"application:set_env({key}, true)")
    try:
        text = await site.move("--to", "green", expect=REFUSED)
        (found,) = (line for line in text.splitlines() if "PROBLEM" in line)
        assert f"PROBLEM: {blue.user} from 127.0.0.1:" in found
        assert "farm blue directly" in found
        assert site.user not in found
        assert not past.is_closed
        await site.move("--to", "green", "--close-others")
        assert past.is_closed or await asyncio.wait_for(past.closing, TIMEOUT) is None
    finally:
        blue.evaluate(f"application:unset_env({key})")
        await asyncio.gather(past.close(), behind.close(), return_exceptions=True)


async def test_a_queue_that_cannot_be_filled_as_much_is_in_the_plan(site: Site) -> None:
    """The queue's limit is 20, it has 35 with the unacked ones, and it drops requeued messages."""
    bound = {"x-max-length": 20, "x-overflow": "reject-publish", "x-delivery-limit": 0}
    site.queue("strict", arguments={"x-queue-type": "quorum"} | bound)
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel(publisher_confirms=True)
    got = []
    for number in range(35):
        await channel.basic_publish(b"%d" % number, routing_key="strict")
        if number < 15:
            got.append(await channel.basic_get("strict", no_ack=False))
    assert len(got) == 15

    def listed() -> int:
        found = site.blue.node.api("GET", f"queues/{site.blue.quoted}/strict")
        return int(found.get("messages") or 0)

    wait_until(lambda: listed() == 35)
    text = await site.move("--to", "green", "--dry-run", expect=REFUSED)
    assert re.search("'strict'.* 35 .* 20", text)
    await connection.close()


async def test_a_queue_that_is_too_full_holds_nobody_up(site: Site) -> None:
    """Messages above its limit stay where they are until it has capacity, also on the way back."""
    blue, vhost = site.blue.node, site.blue.quoted

    def policies_of(queue: str) -> object:
        return blue.api("GET", f"queues/{vhost}/{queue}").get("effective_policy_definition")

    site.queue("strict", arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
    await site.fill("strict", 35)
    bound = {"max-length": 20, "overflow": "reject-publish"}
    body = {"pattern": "^strict$", "definition": bound, "apply-to": "queues"}
    blue.api("PUT", f"policies/{vhost}/bound", body)
    wait_until(lambda: bound == policies_of("strict"))
    text = await site.move("--to", "green", expect=REFUSED)
    assert re.search("'strict'.* 35 .* 20", text)
    await site.move("--to", "green", "--leave-behind", expect=LEFT)
    there = site.green.counts()["strict"]
    assert 20 <= there < 35
    # A quorum queue takes a message more than its limit, so the target's is too full as well.
    await site.move("--back", "--leave-behind", expect=LEFT)
    assert (site.farm, site.paused) == ("blue", False)
    seen = []
    while len(seen) < 35:
        consumer = Consumer(site.url, "strict", site.blue.counts()["strict"])
        await consumer.run()
        seen += consumer.seen
        if len(seen) < 35:
            await site.move("--to", "blue", expect=LEFT if len(seen) < 15 else DONE)
    assert seen == list(range(35))


async def test_over_full_auto_delete_queues_are_moved_whole(site: Site) -> None:
    """The queues are limited in bytes here, and some of their messages were unacked."""
    bound = {"x-max-length-bytes": 40, "x-overflow": "reject-publish"}
    connection = await aiormq.connect(site.url)
    channel = await connection.channel(publisher_confirms=True)
    await channel.queue_declare("brief", auto_delete=True, arguments=bound)
    await channel.basic_qos(prefetch_count=15)
    await channel.basic_consume("brief", lambda _: asyncio.sleep(0))
    for number in range(10, 45):
        await channel.basic_publish(b"%d" % number, routing_key="brief")
    await site.move("--to", "green")
    await asyncio.gather(connection.close(), return_exceptions=True)
    assert site.green.counts() == {"brief": 35}
    consumer = Consumer(site.url, "brief", 35)
    await consumer.run()
    assert consumer.seen == list(range(10, 45))
