"""A node that is killed while its messages are moved: start it, move again, and all are there."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from ciphermq.proxy.migration import limits
from ciphermq.proxy.migration.main import DONE, STOPPED
from proxy.helpers.traffic import Consumer
from support.rabbit.moving import Site
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import RabbitMQ
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

BACKLOG = 3 * limits.MOVE_PREFETCH


@pytest.mark.parametrize(
    ("killed", "kind"), [("blue", "classic"), ("green", "classic"), ("green", "quorum")]
)
async def test_a_move_loses_no_message_when_a_node_is_killed(
    rabbitmq_alone: RabbitMQ,
    crossing_alone: tuple[Proxy, int],
    killed: str,
    kind: str,
    tmp_path: Path,
) -> None:
    """A quorum queue was made for the move, and RabbitMQ forgets those that are too young."""
    blue, green = rabbitmq_alone.start("blue"), rabbitmq_alone.start("green")
    proxy, port = crossing_alone
    with blue.vhost() as vhost:
        site = Site(proxy, port, vhost, green, tmp_path)
        site.queue("kept", arguments={"x-queue-type": kind})
        await site.fill("kept", BACKLOG)
        process = await site.start("--to", "green")
        await site.seen(process, "Move messages")
        while not site.green.counts().get("kept"):
            await asyncio.sleep(0.005)
        await asyncio.to_thread(rabbitmq_alone.kill, killed)
        _, said = await process.communicate()
        await asyncio.to_thread(rabbitmq_alone.start, killed)
        if process.returncode != DONE:
            assert process.returncode == STOPPED, said
            assert b"held" in said
            assert site.paused
        if site.record()["step"] != "done":
            await site.move("--to", "green")
        assert (site.farm, site.paused) == ("green", False)
        consumer = Consumer(site.url, "kept", BACKLOG)
        async with asyncio.timeout(TIMEOUT):
            await consumer.run()
        assert consumer.in_order == list(range(BACKLOG))
        if killed == "green":
            assert len(consumer.seen) <= BACKLOG + limits.MOVE_PREFETCH
        # A source that is killed has also forgotten acknowledgements that were not on its disk
        # yet, however many these are: such messages come again, once.
        assert max(Counter(consumer.seen).values()) <= 2
        site.close()


async def test_a_move_back_from_a_dead_target_keeps_the_remaining_messages(
    rabbitmq_alone: RabbitMQ, crossing_alone: tuple[Proxy, int], tmp_path: Path
) -> None:
    """The messages that had moved are lost with the target. The others stay, in order."""
    blue, green = rabbitmq_alone.start("blue"), rabbitmq_alone.start("green")
    proxy, port = crossing_alone
    with blue.vhost() as vhost:
        site = Site(proxy, port, vhost, green, tmp_path)
        site.queue("kept", arguments={"x-queue-type": "quorum"})
        await site.fill("kept", BACKLOG)
        process = await site.start("--to", "green")
        await site.seen(process, "Move messages")
        while not site.green.counts().get("kept"):
            await asyncio.sleep(0.005)
        await asyncio.to_thread(rabbitmq_alone.kill, "green")
        await process.communicate()
        try:
            if site.record()["step"] == "draining":
                text = await site.move("--back", expect=STOPPED)
                assert "--back --leave-behind" in text
                assert site.paused
                await site.move("--back", "--leave-behind")
                assert (site.farm, site.paused) == ("blue", False)
                left = site.blue.counts()["kept"]
                consumer = Consumer(site.url, "kept", left)
                await consumer.run()
                assert consumer.seen == list(range(BACKLOG - left, BACKLOG))
        finally:
            await asyncio.to_thread(rabbitmq_alone.start, "green")
            site.close()
