"""Queues that expire while nobody uses them, and a move that disconnects all their users."""

from __future__ import annotations

import asyncio
import signal
from contextlib import suppress
from typing import Any

import pamqp.commands as spec
import pytest
from yarl import URL

from ciphermq.proxy.migration import limits, main, methods
from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient
from proxy.helpers.traffic import Consumer, idle_consumers
from support.rabbit.moving import Site
from support.rabbit.rabbitmq import wait_until
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

SHORT = 3000
"""Milliseconds after which the queues expire."""
COUNT = 100
BACKLOG = 3000


def make_queues(site: Site) -> list[str]:
    """A queue of each kind that can expire."""
    blue, vhost = site.blue.node, site.blue.quoted
    by_policy = {"pattern": "^policy$", "definition": {"expires": SHORT}, "apply-to": "queues"}
    blue.api("PUT", f"policies/{vhost}/short", by_policy)
    short = {"x-expires": SHORT}
    kinds: dict[str, dict[str, Any]] = {
        "classic": {"arguments": short},
        "policy": {},
        "auto-delete": {"arguments": short, "auto_delete": True},
        "quorum": {"arguments": short | {"x-queue-type": "quorum"}},
        "single": {
            "arguments": short | {"x-queue-type": "quorum", "x-single-active-consumer": True}
        },
    }
    for name, more in kinds.items():
        site.queue(name, **more)
    return list(kinds)


async def deaf_client(site: Site, queues: list[str]) -> AmqpClient:
    """A client of the proxy that consumes from these queues, and doesn't answer a Close."""
    url = URL(site.url)
    address = AmqpAddress("127.0.0.1", site.port, url.user or "", url.password or "")
    client = await AmqpClient.open(address, site.vhost)
    client.on_message = lambda _: None
    await client.call(spec.Basic.Qos(prefetch_count=10), spec.Basic.QosOk)
    for name in queues:
        consume = methods.AmqpConsume(queue=name, exclusive=name == "classic")
        await client.call(consume, spec.Basic.ConsumeOk)
    client.pause()
    return client


async def clients_go_on(site: Site, farm: str, moving: asyncio.Task[Any]) -> None:
    while site.farm != farm or site.paused:
        assert not moving.done(), await moving
        await asyncio.sleep(0.05)


async def check_all_there(site: Site, queues: list[str], count: int) -> None:
    """Each queue has all numbers."""
    consumers = [Consumer(site.url, name, count) for name in queues]
    async with asyncio.timeout(TIMEOUT):
        await asyncio.gather(*(each.run() for each in consumers))
    for each in consumers:
        assert set(each.seen) == set(range(count)), each.queue


async def test_queues_outlast_their_clients_absence_there_and_back(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients are held for longer than the queues live without them, and then come late."""
    monkeypatch.setattr(limits, "MOVE_CLOSE_TIMEOUT", 5.0)
    names = make_queues(site)
    deaf = await deaf_client(site, names)
    await asyncio.gather(*(site.fill(name, COUNT) for name in names))
    before = site.blue.node.api("GET", f"definitions/{site.blue.quoted}")

    moving = asyncio.create_task(site.move("--to", "green"))
    await clients_go_on(site, "green", moving)
    await asyncio.sleep(SHORT / 1000 * 1.5)
    connection = await idle_consumers(site.url, names)
    await moving
    deaf.abort()
    after = site.green.node.api("GET", f"definitions/{site.blue.quoted}")
    for kind in ("queues", "policies"):
        assert sorted(after[kind], key=repr) == sorted(before[kind], key=repr)

    moving = asyncio.create_task(site.move("--back"))
    await clients_go_on(site, "blue", moving)
    await check_all_there(site, names, COUNT)
    await moving
    await asyncio.gather(connection.close(), return_exceptions=True)


@pytest.mark.parametrize("way", ["on", "back"])
async def test_queues_that_expire_between_two_attempts_are_made_again(site: Site, way: str) -> None:
    """The queues come back with their bindings, and the messages that the first attempt set
    aside."""
    vhost = site.blue.quoted
    names = ["classic", "quorum"] if way == "on" else ["classic"]
    for name in names:
        site.queue(name, arguments={"x-expires": SHORT, "x-queue-type": name})
        site.blue.node.api(
            "POST", f"bindings/{vhost}/e/amq.topic/q/{name}", {"routing_key": f"{name}.#"}
        )
    site.queue("lasting")
    connection = await idle_consumers(site.url, names)
    await asyncio.gather(*(site.fill(name, BACKLOG) for name in names))
    process = await site.start("--to", "green")
    await site.seen(process, "Move messages")
    while process.returncode is None and not site.green.counts().get("classic"):
        await asyncio.sleep(0.005)
    if process.returncode is None:
        process.send_signal(signal.SIGINT)
    _, said = await process.communicate()
    await asyncio.gather(connection.close(), return_exceptions=True)
    if process.returncode == main.DONE:
        pytest.skip("This machine was too fast for the signal")
    assert process.returncode == main.STOPPED, said
    for node in (site.blue.node, site.green.node):
        wait_until(lambda node=node: node.api("GET", f"queues/{vhost}/classic") is None)
    moving = asyncio.create_task(
        site.move_as_process(*(("--to", "green") if way == "on" else ("--back",)))
    )
    farm, node = ("green", site.green.node) if way == "on" else ("blue", site.blue.node)
    await clients_go_on(site, farm, moving)
    await check_all_there(site, names, BACKLOG)
    connection = await idle_consumers(site.url, names)
    await moving
    await connection.close()
    bound = {
        each["routing_key"] for each in node.api("GET", f"bindings/{vhost}/e/amq.topic/q/classic")
    }
    assert bound == {"classic.#"}
    kept = {each["name"] for each in site.blue.node.api("GET", "vhosts")}
    # Other tests use this node at the same time, and may have temporary vhosts of their own.
    assert {name for name in kept if name.endswith(site.vhost)} == {site.vhost}


@pytest.mark.parametrize("further", [signal.SIGINT, signal.SIGTERM])
async def test_further_signals_do_not_reorder_the_messages_that_a_move_saves(
    site: Site, further: signal.Signals
) -> None:
    count = 3 * BACKLOG
    site.queue("jobs", arguments={"x-expires": 600_000})
    await site.fill("jobs", count)
    process = await site.start("--to", "green")
    await site.seen(process, "Move messages")
    while process.returncode is None and not site.green.counts().get("jobs"):
        await asyncio.sleep(0.005)
    output = asyncio.create_task(process.communicate())
    with suppress(ProcessLookupError):
        process.send_signal(signal.SIGINT)
        while not output.done():
            await asyncio.sleep(0.05)
            process.send_signal(further)
    _, said = await output
    if site.farm == "green":
        pytest.skip("This machine was too fast for the signal")
    assert b"first saves its messages" in said
    assert site.blue.counts()["jobs"] == site.green.counts()["jobs"] == 0

    moving = asyncio.create_task(site.move_as_process("--to", "green"))
    await clients_go_on(site, "green", moving)
    consumer = Consumer(site.url, "jobs", count)
    await consumer.run()
    await moving
    assert consumer.seen == list(range(count))


async def test_a_queue_that_expires_too_soon_is_in_the_plan(site: Site) -> None:
    site.queue("hasty", arguments={"x-expires": 900})
    connection = await idle_consumers(site.url, ["hasty"])
    text = await site.move("--to", "green", "--dry-run", expect=main.REFUSED)
    assert "PROBLEM: hasty: expires" in text
    await connection.close()
