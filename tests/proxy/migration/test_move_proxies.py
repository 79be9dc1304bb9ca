"""A move behind two real proxies, or behind NAT, and the manual's recipe and client for a move."""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import aiormq
import pytest

from ciphermq.proxy.migration import limits, main, other_clients
from ciphermq.proxy.migration.main import LEFT, REFUSED
from proxy.helpers.traffic import Consumer, Publisher, idle_consumers
from support.machine.cutting import cutting
from support.rabbit.moving import Site
from support.rabbit.proxy import Proxy
from support.suite.soak import sized
from support.user import pages
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

PAGE = "extensions/vhost-move"


@dataclass
class SecondProxy:
    """Another proxy in front of a site's vhost."""

    proxy: Proxy
    url: str
    vhost: str

    def take_step(self, number: int, *, without: str | None = None) -> str:
        """Send the commands of a step in the manual's recipe, and return their answers."""
        recipe = pages.section(PAGE, "Move behind several proxies")
        block = recipe.split("```console\n")[number].partition("```")[0]
        answers = ""
        for line in block.strip().splitlines():
            _prompt, _program, _socket, *words = shlex.split(line)
            if without not in words:
                answers += self.proxy(*(self.vhost if word == "orders" else word for word in words))
        return answers


@pytest.fixture
def second(site: Site) -> Iterator[SecondProxy]:
    with Proxy(workers=2) as proxy:
        proxy.farm("blue", site.blue.node)
        proxy.farm("green", site.green.node)
        proxy("MAP", "FARM", site.vhost, "blue")
        url = site.url.replace(f":{site.port}/", f":{proxy.listen()}/")
        yield SecondProxy(proxy, url, site.vhost)


@asynccontextmanager
async def running(*clients: Publisher | Consumer) -> AsyncIterator[None]:
    """Run the clients during the block, which begins when all of them have connected."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(client.run()) for client in clients]
        await until_async(lambda: all(client.connections for client in clients))
        yield
        for task in tasks:
            task.cancel()


async def test_the_recipe_moves_the_traffic_of_two_proxies_and_strands_nothing(
    site: Site, second: SecondProxy
) -> None:
    """Each queue's publisher and consumer use different proxies. One queue has no consumer."""
    site.queue("there"), site.queue("back"), site.queue("kept")
    endless = 10**9
    routes = {"there": (site.url, second.url), "back": (second.url, site.url)}
    publishers = [Publisher(urls[0], queue, endless) for queue, urls in routes.items()]
    consumers = [Consumer(urls[1], queue, endless) for queue, urls in routes.items()]
    publishers.append(Publisher(second.url, "kept", endless))
    allowed = 0

    async def publish_steadily() -> None:
        nonlocal allowed
        while True:
            allowed += sized(5, soak=50)
            for publisher in publishers:
                publisher.allow(allowed)
            await asyncio.sleep(0.05)

    async with running(*publishers, *consumers):
        traffic = asyncio.create_task(publish_steadily())
        try:
            text = await site.move_as_process("--to", "green", expect=REFUSED)
            (problem,) = (line for line in text.splitlines() if "PROBLEM" in line)
            assert problem.count(f"{site.user} from") == 3
            assert "another proxy" in problem
            assert {client.connections for client in (*publishers, *consumers)} == {1}

            second.take_step(1)
            text = await site.move_as_process("--to", "green")
            shown = second.take_step(3)
            assert "=> Farm:green\n" in shown
            assert "\ngreen: " in shown
            second.take_step(4)
        finally:
            traffic.cancel()
        assert "warning" not in text
        await until_async(lambda: all(each.confirmed == allowed for each in publishers))
        await until_async(lambda: all(len(each.in_order) == allowed for each in consumers))
    late = Consumer(second.url, "kept", allowed)
    await asyncio.wait_for(late.run(), TIMEOUT)
    for consumer in (*consumers, late):
        assert consumer.in_order == list(range(allowed))
    assert site.blue.counts() == {"there": 0, "back": 0, "kept": 0}
    assert not second.proxy.json("CONFIG", "DIFF")


async def test_the_recipe_keeps_an_auto_delete_queue_of_the_other_proxys_consumer(
    site: Site, second: SecondProxy
) -> None:
    site.queue("brief", auto_delete=True)
    consumer = await idle_consumers(second.url, ["brief"])
    await site.fill("brief", 30)
    second.take_step(1, without="BACKEND_DISCONNECT")
    moving = await site.start("--to", "green", "--close-others")
    _, said = await moving.communicate()
    assert moving.returncode == 0, said
    second.take_step(3)
    second.take_step(4)
    await asyncio.gather(consumer.close(), return_exceptions=True)
    assert site.green.counts() == {"brief": 30}


async def test_a_client_that_arrives_after_the_plan_is_not_disconnected(
    site: Site, second: SecondProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MOVE_QUIET_TIMEOUT", 0.5)
    make_plan, arrived = main.make_plan, []

    async def plan_and_connect(*arguments):
        plan = await make_plan(*arguments)
        arrived.append(await aiormq.connect(second.url))
        return plan

    monkeypatch.setattr(main, "make_plan", plan_and_connect)
    text = await site.move("--to", "green", expect=REFUSED)
    assert "--close-others" in text
    assert (site.farm, site.paused) == ("blue", False)
    (client,) = arrived
    await client.channel()
    await client.close()


async def test_returned_clients_are_reported_and_their_messages_follow(
    site: Site, second: SecondProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second proxy gets its first client while the vhost is remapped at the first one."""
    site.queue("orders")
    await site.fill("orders", 10)
    publisher = Publisher(second.url, "orders", 31)
    publisher.confirmed = 10
    publisher.allow(30)
    remap = main.ProxyControl.remap

    async with asyncio.TaskGroup() as group:

        async def publish_and_remap(*arguments) -> None:
            group.create_task(publisher.run())
            await until_async(lambda: publisher.confirmed == 30)
            await remap(*arguments)

        monkeypatch.setattr(main.ProxyControl, "remap", publish_and_remap)
        text = await site.move("--to", "green", "--json", expect=LEFT)
        stranded = json.loads(text.splitlines()[0])["stranded"]
        assert (stranded["at"], stranded["messages"]) == ("farm blue", {"orders": 20})
        assert len(stranded["clients"]) == 1
        assert "clients are back at farm blue" in text

        await site.move("--to", "green", expect=LEFT)
        assert site.blue.counts() == {"orders": 20}, "nothing moves while the client is there"

        second.take_step(1)
        second.take_step(3)
        second.take_step(4)
        consumer = Consumer(site.url, "orders", 31)
        group.create_task(consumer.run())
        await until_async(lambda: len(consumer.seen) == 10)
        await site.move("--to", "green")
        publisher.allow(31)
        await until_async(lambda: consumer.done)
    assert consumer.seen == list(range(31))
    assert site.blue.counts() == {"orders": 0}
    assert not site.record()["granted"]


async def test_a_repeated_move_fetches_messages_that_were_stranded_after_its_end(
    site: Site, second: SecondProxy, tmp_path_factory: pytest.TempPathFactory
) -> None:
    site.queue("orders")
    await site.move("--to", "green")
    nightly = Publisher(second.url, "orders", 5)
    nightly.allow(5)
    await nightly.run()
    assert site.blue.counts() == {"orders": 5}

    text = await site.move("--to", "green", "--dry-run", expect=REFUSED)
    assert "not checked" in text
    no_records = tmp_path_factory.mktemp("moves")
    text = await site.move("--to", "green", "--state", str(no_records), expect=REFUSED)
    assert "rabbitmqctl list_queues" in text

    site.green.node.api("DELETE", f"queues/{site.green.quoted}/orders")
    text = await site.move("--to", "green", expect=LEFT)
    assert "farm green has no queue 'orders'" in text
    assert "Clients" not in text
    site.queue("orders", at=site.green)

    await site.move("--to", "green")
    consumer = Consumer(site.url, "orders", 5)
    await asyncio.wait_for(consumer.run(), TIMEOUT)
    assert consumer.seen == list(range(5))
    assert site.blue.counts() == {"orders": 0}
    assert not site.record()["granted"]


async def test_one_proxy_behind_nat_with_two_workers_and_short_connections_moves(
    site: Site, second: SecondProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A forwarder stands for NAT: the broker sees other ports than the proxy has."""
    monkeypatch.setattr(other_clients, "LINGER", 5.0)  # the forwarder shares a busy event loop
    site.queue("orders")
    confirmed = 0

    async def publish_over_short_connections() -> None:
        nonlocal confirmed
        while True:
            with suppress(aiormq.exceptions.AMQPError, OSError, RuntimeError):
                async with aiormq.Connection(second.url) as connection:
                    channel = await connection.channel(publisher_confirms=True)
                    await channel.basic_publish(b"order", routing_key="orders")
                    confirmed += 1

    async with cutting(site.blue.node.port) as nat:
        second.proxy("BACKEND", "ADD", "nat", "dc", "127.0.0.1", str(nat.port))
        second.proxy("MAP", "BACKEND", site.vhost, "nat")
        lasting = [await aiormq.connect(second.url) for _ in range(4)]
        short = asyncio.create_task(publish_over_short_connections())
        try:
            await until_async(lambda: confirmed)
            text = await site.move("--to", "green", socket=second.proxy.socket)
        finally:
            short.cancel()
            closing = (each.close() for each in lasting)
            await asyncio.gather(short, *closing, return_exceptions=True)
    assert "warning" not in text
    assert site.blue.counts() == {"orders": 0}
    assert site.green.counts()["orders"] >= confirmed


async def test_a_connection_that_has_ended_at_the_proxy_is_warned_of_and_closed(
    site: Site, second: SecondProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The network stalls, so the broker never learns that the proxy has closed the connection."""
    monkeypatch.setattr(limits, "MOVE_QUIET_TIMEOUT", 15.0)
    where = f"vhosts/{site.blue.quoted}/connections"
    async with cutting(site.blue.node.port) as nat:
        second.proxy("BACKEND", "ADD", "nat", "dc", "127.0.0.1", str(nat.port))
        second.proxy("MAP", "BACKEND", site.vhost, "nat")
        client = await aiormq.connect(second.url)
        nat.bytes_per_second = 0.001
        await client.channel(publisher_confirms=False)
        nat.bytes_per_second = None  # only the connection that has just sent data stays stalled
        second.proxy("VHOST", "FORCE_DISCONNECT", site.vhost)
        await until_async(
            lambda: any("recv_oct" in one for one in site.blue.node.api("GET", where))
        )
        text = await site.move("--to", "green", socket=second.proxy.socket)
        await asyncio.gather(client.close(), return_exceptions=True)
    assert f"warning: {site.user} from" in text


async def test_the_manuals_clients_outlast_pikas_timeout_for_connecting(
    site: Site, tmp_path: Path
) -> None:
    site.queue("orders")
    (program,) = pages.programs(PAGE, heading="An application")
    url = f"{site.url}?stack_timeout=1"  # instead of pika's 15 s
    script = tmp_path / "shop.py"
    script.write_text(program.replace("amqp://shop:secret@localhost:5670/shop", url))
    site.proxy("VHOST", "PAUSE", site.vhost)
    clients = [
        await asyncio.create_subprocess_exec(
            sys.executable, script, role, stdout=PIPE, stderr=DEVNULL
        )
        for role in ("publish", "consume")
    ]

    async def wait_for_all_to_print(text: bytes) -> None:
        async with asyncio.timeout(TIMEOUT):
            for client in clients:
                await client.stdout.readuntil(text)

    try:
        await wait_for_all_to_print(b"connecting again")
        site.proxy("VHOST", "UNPAUSE", site.vhost)
        await wait_for_all_to_print(b"none is missing")
        assert [client.returncode for client in clients] == [None, None]
    finally:
        for client in clients:
            with suppress(ProcessLookupError):
                client.kill()
            await client.communicate()
