"""The steps of a move, seen from within."""

from __future__ import annotations

import asyncio
import contextlib

import aiormq
import msgspec
import pytest

from ciphermq.errors import MoveRefused
from ciphermq.proxy.migration import mover
from ciphermq.proxy.migration.broker import MoveEnd, trust
from ciphermq.proxy.migration.control import ProxyControl
from ciphermq.proxy.migration.plan import MoveOptions
from ciphermq.proxy.migration.record import MoveRecord, MoveRecordStore, Side
from ciphermq.testing.processes import free_port
from support.rabbit.moving import Site
from support.rabbit.rabbitmq import Node

pytestmark = pytest.mark.extended


class RecordedProgress:
    """Records the steps of a move."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.waits = asyncio.Event()

    def step(self, text: str) -> None:
        self.steps.append(text)
        if text.startswith("Wait for"):
            self.waits.set()

    def begin(self, total: int) -> None:
        pass

    def moved(self, count: int, note: str) -> None:
        pass

    def end(self) -> None:
        pass


def side(name: str, node: Node) -> Side:
    return Side(
        kind="farm",
        name=name,
        management=node.management_url,
        user=node.user,
        addresses=(("127.0.0.1", node.port, False),),
    )


async def test_a_failure_before_the_first_message_lets_clients_go_on(site: Site) -> None:
    """The target can't be reached any more, since the plan was made."""
    blue, green = site.blue.node, site.green.node
    site.queue("kept")
    await site.fill("kept", 10)
    there = msgspec.structs.replace(
        side("green", green), addresses=(("127.0.0.1", free_port(), False),)
    )
    record = MoveRecord(vhost=site.vhost, source=side("blue", blue), target=there)
    async with contextlib.AsyncExitStack() as stack:
        brokers = (
            await stack.enter_async_context(MoveEnd(record.source, blue.password, trust(None))),
            await stack.enter_async_context(MoveEnd(record.target, green.password, trust(None))),
        )
        store, proxy = MoveRecordStore(site.state, site.vhost), ProxyControl(site.proxy.socket)
        work = mover.Mover(record, store, proxy, brokers, MoveOptions(), RecordedProgress())
        with pytest.raises(MoveRefused, match="farm blue"):
            await work.proceed()
    assert (site.farm, site.paused) == ("blue", False)
    await site.move("--to", "green")
    assert site.green.counts() == {"kept": 10}


async def test_a_client_that_came_past_the_proxy_is_named_once_and_waited_for(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mover, "_SLOW", 0.0)
    blue, green = site.blue.node, site.green.node
    site.queue("kept")
    await site.fill("kept", 10)
    record = MoveRecord(vhost=site.vhost, source=side("blue", blue), target=side("green", green))
    progress = RecordedProgress()
    direct = await aiormq.connect(blue.url(site.vhost))
    where = f"vhosts/{site.blue.quoted}/connections"
    while not await asyncio.to_thread(blue.api, "GET", where):
        await asyncio.sleep(0.1)  # its node lists it within five seconds
    async with contextlib.AsyncExitStack() as stack:
        brokers = (
            await stack.enter_async_context(MoveEnd(record.source, blue.password, trust(None))),
            await stack.enter_async_context(MoveEnd(record.target, green.password, trust(None))),
        )
        store, proxy = MoveRecordStore(site.state, site.vhost), ProxyControl(site.proxy.socket)
        work = mover.Mover(record, store, proxy, brokers, MoveOptions(), progress)
        moving = asyncio.create_task(work.proceed())
        waits = asyncio.create_task(progress.waits.wait())
        await asyncio.wait([moving, waits], return_when=asyncio.FIRST_COMPLETED)
        assert not moving.done(), progress.steps
        assert site.paused
        await direct.close()
        assert await moving == 10
    said = [each for each in progress.steps if each.startswith("Wait for")]
    name = "127.0.0.1:"
    assert len(said) == 1
    assert said[0].startswith("Wait for 1 ")
    assert said[0].count(name) == 2  # where it came from, and where to
    assert (site.farm, site.paused) == ("green", False)
