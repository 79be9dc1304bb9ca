"""From RabbitMQ 3 to RabbitMQ 4 and back: what differs is changed, and changed back."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import aiormq
import pytest

from ciphermq.proxy.migration.main import REFUSED
from proxy.helpers.traffic import Consumer, idle_consumers
from support.rabbit.moving import Site
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Node
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
def site(crossing: tuple[Proxy, int], blue: Node, newer: Node, tmp_path: Path) -> Iterator[Site]:
    """A vhost at blue, with the newer node as the farm to go to."""
    proxy, port = crossing
    if "newer" not in {each["name"] for each in proxy.json("FARM", "PRINT")}:
        proxy.farm("newer", newer)
    with blue.vhost() as vhost:
        made = Site(proxy, port, vhost, newer, tmp_path / "state")
        try:
            yield made
        finally:
            made.close()


async def test_mirrored_queues_become_quorum_queues_and_back(site: Site) -> None:
    blue, newer, vhost = site.blue.node, site.green.node, site.blue.quoted
    mirror = {"ha-mode": "all", "max-length": 1000}
    for name, pattern, definition in (("mirror", "^m", mirror), ("only", "^x", {"ha-mode": "all"})):
        body = {"pattern": pattern, "definition": definition, "apply-to": "queues"}
        blue.api("PUT", f"policies/{vhost}/{name}", body)
    site.queue("many")
    site.queue("lazy", arguments={"x-queue-mode": "lazy"})
    for name in ("many", "lazy"):
        await site.fill(name, 5)
    before = blue.api("GET", f"definitions/{vhost}")
    text = await site.move("--to", "newer", "--mirrored-to-quorum")
    assert re.search("policy 'mirror'.*ha-mode", text)
    types = {each["name"]: each["type"] for each in newer.api("GET", f"queues/{vhost}")}
    assert types == {"many": "quorum", "lazy": "classic"}
    (policy,) = newer.api("GET", f"policies/{vhost}")
    assert policy["definition"] == {"max-length": 1000}
    assert site.green.counts() == {"many": 5, "lazy": 5}
    await site.move("--back")
    assert site.blue.counts() == {"many": 5, "lazy": 5}
    assert blue.api("GET", f"definitions/{vhost}") == before


async def test_a_message_over_the_new_limit_is_in_the_plan(site: Site) -> None:
    site.queue("heavy")
    connection = await aiormq.connect(site.blue.node.url(site.vhost))
    channel = await connection.channel(publisher_confirms=True)
    await channel.basic_publish(bytes(17 << 20), routing_key="heavy")
    await connection.close()
    text = await site.move("--to", "newer", expect=REFUSED)
    assert re.search("queue 'heavy'.*larger", text)
    assert re.search("16,777,216.*max_message_size", text)
    assert (site.farm, site.paused) == ("blue", False)


async def test_queues_that_expire_are_kept_at_a_newer_node(site: Site) -> None:
    """Queues live while clients are held, and until they are back. `strict` drops each message that
    comes back to it."""
    short = {"x-expires": 3000}
    quorum = short | {"x-queue-type": "quorum"}
    site.queue("classic", arguments=short)
    site.queue("quorum", arguments=quorum)
    site.queue("single", arguments=quorum | {"x-single-active-consumer": True})
    site.queue("strict", arguments=quorum | {"x-delivery-limit": 0, "x-expires": 20_000})
    used, names = ["classic", "quorum", "single"], ["classic", "quorum", "single", "strict"]
    connection = await idle_consumers(site.url, used)
    await asyncio.gather(*(site.fill(name, 50) for name in names))
    for words, farm in (
        (["--to", "newer"], "newer"),
        (["--back"], "blue"),
        (["--to", "newer"], "newer"),
    ):
        moving = asyncio.create_task(site.move_as_process(*words))
        while site.farm != farm or site.paused:
            assert not moving.done(), await moving
            await asyncio.sleep(0.05)
        await asyncio.gather(connection.close(), return_exceptions=True)
        await asyncio.sleep(9 if farm == "newer" else 0)
        connection = await idle_consumers(site.url, used)
        await moving
    await connection.close()
    consumers = [Consumer(site.url, name, 50) for name in names]
    async with asyncio.timeout(TIMEOUT):
        await asyncio.gather(*(each.run() for each in consumers))
    assert [set(each.seen) for each in consumers] == [set(range(50))] * len(names)
